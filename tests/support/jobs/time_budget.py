"""A training that measures `--exit-duration-in-mins` as Megatron-LM does.

    time_budget.py --exit-duration-in-mins MINUTES

It prints `budget RUN USED NOW` for each step: a word for its start, and two times in seconds. It also ends
once the file budget.end lies beside it.
"""

import os
import sys
import time
from pathlib import Path

_TRAIN_START_TIME = time.time()


def train(minutes: float) -> None:
    run = os.urandom(3).hex()
    while not Path(__file__).with_name("budget.end").exists():
        now = time.time()
        used = now - _TRAIN_START_TIME
        if used / 60 > minutes:
            return
        os.write(1, f"budget {run} {used:.2f} {now:.2f}\n".encode())
        time.sleep(0.2)


if __name__ == "__main__":
    train(float(sys.argv[-1]))
