"""A process and a worker that share a lock of `multiprocessing`, told by files what to do.

    locks.py METHOD FOLDER

The worker holds the lock until there is a file `release`. When there is a file `start`, another worker is
started: it tries the lock, waits for it and says so.
"""

from __future__ import annotations

import multiprocessing
import sys
import time
from multiprocessing.synchronize import Lock
from pathlib import Path


def until(path: Path) -> None:
    while not path.exists():
        time.sleep(0.01)


def hold(lock: Lock, folder: Path) -> None:
    with lock:
        print("first holds", flush=True)
        until(folder / "release")
        print("first releases", flush=True)


def contend(lock: Lock) -> None:
    print("second finds it", "free" if lock.acquire(block=False) else "taken", flush=True)
    with lock:
        print("second holds", flush=True)


if __name__ == "__main__":
    method, folder = sys.argv[1], Path(sys.argv[2])
    context = multiprocessing.get_context(method)
    lock = context.Lock()
    first = context.Process(target=hold, args=(lock, folder))
    first.start()
    until(folder / "start")
    second = context.Process(target=contend, args=(lock,))
    second.start()
    first.join()
    second.join()
    lock.acquire()  # the parent has the same one
    print("all free", flush=True)
