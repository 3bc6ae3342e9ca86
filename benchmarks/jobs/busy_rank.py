"""A rank that holds a tensor, and computes without a break unless a file `rest` exists.

    busy_rank.py FOLDER MIB

Each step updates a part of the tensor, and appends its time (CLOCK_MONOTONIC) to FOLDER/steps.*.
"""

import os
import sys
import time
from pathlib import Path

import numpy as np

folder, mib = Path(sys.argv[1]), int(sys.argv[2])
parts = np.random.default_rng().standard_normal((mib, 1 << 18), np.float32)
matrix = parts[0].reshape(512, 512).copy()
with (folder / f"steps.{os.urandom(4).hex()}").open("a", buffering=1) as steps:
    while True:
        for part in parts:
            for _ in range(4):
                matrix @ matrix
            part *= 1.0001
            steps.write(f"{time.monotonic()}\n")
            while (folder / "rest").exists():
                time.sleep(0.05)
