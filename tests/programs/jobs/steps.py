"""What all jobs here do: print `step N RESULT` until N reaches the number in the file `last`, then `done`."""

import itertools
import os
import time
from collections.abc import Iterator
from pathlib import Path


def steps() -> Iterator[int]:
    last = Path("last")
    for step in itertools.count():
        yield step
        if not last.exists():
            time.sleep(0.01)
        elif step >= int(last.read_text()):
            return


def report(step: int, result: object) -> None:
    os.write(1, f"step {step} {result}\n".encode())


def done() -> None:
    os.write(1, b"done\n")
