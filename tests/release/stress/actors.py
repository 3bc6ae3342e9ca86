"""Runs roles of the random test, and kills and stops them: actors.py MODULE FOLDER SEED SECONDS ROLE …

Each role is a fork, which is replaced when it is killed. Time is scaled: a prune's shortest grace period
lasts `HOUR`. Each operation appends a line of JSON to FOLDER/events.
"""

import importlib
import json
import os
import random
import signal
import sys
import time
import traceback
from datetime import timedelta
from pathlib import Path

from cw_snapshot.errors import CwError

HOUR = timedelta(seconds=4)
_PAUSES = {"publish": 0.2, "read": 0.2, "save": 0.5}
"""The longest seconds between two operations of a role, unless that is half of `HOUR`."""


class Actor:
    hour = HOUR
    seconds = 0
    """How long the test runs."""

    def __init__(self, roles, folder, seed):
        self.roles, self.folder, self.dice = roles, folder, random.Random(seed)  # noqa: S311
        self.repository = roles.open_repository(str(folder / "repository"), HOUR)

    def step(self):
        return int(time.time() * 4) % 10**7

    def stall_at_times(self):
        if self.dice.random() < 0.04:
            time.sleep(self.dice.uniform(0.3, 2.5) * HOUR.total_seconds())

    def play(self, role):
        while True:
            time.sleep(self.dice.uniform(0, _PAUSES.get(role, HOUR.total_seconds() / 2)))
            try:
                note(self.folder, {role: 1, **(getattr(self.roles, role)(self) or {})})
            except CwError as error:
                note(self.folder, {f"{role}: {error.code}": 1, "details": [str(error)]})
            except Exception:
                note(self.folder, {"faults": 1, "details": [traceback.format_exc()]})


def note(folder, counts):
    with (folder / "events").open("a") as file:
        file.write(json.dumps(counts) + "\n")


def main(module, folder, seed, seconds, *names):
    roles, folder, dice = importlib.import_module(module), Path(folder), random.Random(seed)  # noqa: S311
    Actor.seconds = float(seconds)

    def start(role):
        own_seed = dice.random()
        if pid := os.fork():
            return pid
        try:
            Actor(roles, folder, own_seed).play(role)
        finally:
            os._exit(1)

    pids, stopped, end = [start(role) for role in names], {}, time.monotonic() + float(seconds)
    try:
        while time.monotonic() < end:
            time.sleep(dice.uniform(0, 8 / len(names)))
            for at in [at for at, until in stopped.items() if until < time.monotonic()]:
                os.kill(pids[at], signal.SIGCONT)
                del stopped[at]
            at = dice.randrange(len(names))
            if at in stopped:
                continue
            if dice.random() < 0.7:
                os.kill(pids[at], signal.SIGKILL)
                os.waitpid(pids[at], 0)
                pids[at] = start(names[at])
                note(folder, {"kills": 1})
            else:
                os.kill(pids[at], signal.SIGSTOP)
                stopped[at] = time.monotonic() + dice.uniform(0.2, 2.5) * HOUR.total_seconds()
                note(folder, {"stops": 1})
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
