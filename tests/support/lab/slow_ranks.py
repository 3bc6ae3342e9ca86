"""What `test_slow_ranks.py` shares with other tests."""

from __future__ import annotations

import sys

from cw_snapshot.snapshot.native import profiler_plugin

ONE_RANK = ("--nproc-per-node", "1")
PROFILED = ("env", f"NCCL_PROFILER_PLUGIN={profiler_plugin()}", sys.executable, "-u")
