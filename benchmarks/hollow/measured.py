"""Runs one of the product's programs with a meter, longer time limits, and on request a profiler.

python -I measured.py MODULE ARGUMENT...
"""

from __future__ import annotations

import atexit
import cProfile
import os
import pstats
import runpy
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

ROLE = "HOLLOW_ROLE"
"""The variable that names a program's meter, if its arguments don't."""


def measure_children() -> None:
    """From now on, start the product's programs through this one."""
    start = subprocess.Popen.__init__

    def start_measured(process: Any, words: Sequence[Any], *arguments: Any, **options: Any) -> None:
        for at, (flag, module) in enumerate(pairwise(words)):
            if flag == "-m" and str(module).startswith("cw_snapshot."):
                words = [*words[:at], __file__, *words[at + 1 :]]
        start(process, words, *arguments, **options)

    subprocess.Popen.__init__ = start_measured


def start_profile() -> Callable[[Path], None]:
    """Profile the CPU time of this thread and of all later ones. Return the function that writes the file."""
    profilers = []

    def profile_thread(*_: object) -> None:
        profiler = cProfile.Profile(time.thread_time)
        profilers.append(profiler)
        profiler.enable()

    def write(path: Path) -> None:
        for profiler in profilers:
            # `create_stats` would end another thread's open calls by this thread's clock.
            profiler.create_stats = profiler.snapshot_stats
        pstats.Stats(*(profiler for profiler in profilers if profiler.getstats())).dump_stats(path)

    threading.setprofile(profile_thread)
    profile_thread()
    return write


def _skip_takes_after_healing() -> None:
    """Keep the policy runner from taking a snapshot of a job that it has just recovered or migrated.

    That take would begin just as the step `heal` ends, so that its cost would count in some runs only.
    """
    from cw_snapshot.coordinator.policy.healing.healer import Healer

    Healer.healed_at = lambda *_: None


def _role_of(arguments: Sequence[str]) -> str:
    if ROLE in os.environ:
        return os.environ[ROLE]
    return "runner" if arguments[:1] == ["policy"] else "coordinator"


def main() -> None:
    sys.path.append(str(Path(__file__).parents[2]))  # isolated mode leaves the checkout out
    from benchmarks.hollow import limits, meters
    from benchmarks.hollow.scenario import Scenario

    del sys.argv[0]
    module, *arguments = sys.argv
    role = _role_of(arguments)
    meter = meters.register(role)
    scenario = Scenario.current()
    limits.stretch(scenario)
    measure_children()
    if role == "runner":
        _skip_takes_after_healing()
    name = arguments[0] if module == "cw_snapshot.cli" else module.rpartition(".")[2]
    if scenario.messages:
        from benchmarks.hollow import messages  # a measurement should not pay for it

        messages.record(Path(scenario.messages, name))
    if scenario.profiles:
        atexit.register(start_profile(), Path(scenario.profiles, f"{name}.{os.getpid()}.prof"))
    atexit.register(meters.leave_last_reading, meter)
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
