"""Updates random rows of a table of 512 MiB, which NumPy puts on huge pages.

It prints each step's end and CPU seconds, and rests between steps, so that two of it don't compete.
"""

import time

import numpy as np

generator = np.random.default_rng(0)
table = np.ones((512 << 20) // 8, dtype=np.int64)
while True:
    rows = generator.integers(len(table), size=200_000)
    began = time.thread_time()
    table[rows] += 1
    print(time.monotonic(), time.thread_time() - began, flush=True)
    time.sleep(0.05)
