"""A rank that reports made-up collectives to the profiler, so that no load changes who is late.

profiled.py FILE: the file holds the number of the late rank. Collectives are counted from its creation.
"""

import os
import sys
import time
from itertools import count
from pathlib import Path

sys.path.append(str(Path(__file__).parents[3] / "examples"))

from cwsnap_profiler import Profiler

STEP_NS = 250_000_000

rank, file = int(os.environ["RANK"]), Path(sys.argv[1])
profiler = Profiler(os.environ["NCCL_PROFILER_PLUGIN"], 7, int(os.environ["WORLD_SIZE"]), rank)
inside = STEP_NS // 100 if int(file.read_text()) == rank else STEP_NS
for clock in count(file.stat().st_mtime_ns, STEP_NS):
    time.sleep(max(0, clock - time.time_ns()) / 1e9)
    profiler.end(profiler.begin(profiler.enqueue("AllReduce"), 0, clock - inside), clock)
