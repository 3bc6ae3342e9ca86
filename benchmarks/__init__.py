"""What the README's numbers come from. Each module runs as `python -m benchmarks.NAME`.

A benchmark with a peer measures it in the same run, the two taking turns, and states medians; see
docs/reference/benchmarks.md.
"""

import os

# Read when grpc is imported; without it there is a line for each connection that ends.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
# As commands do (cli/entry.py): numpy would start threads that spin beside what is measured.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
