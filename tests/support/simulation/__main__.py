"""Run seeds of the simulation.

    python -m tests.support.simulation 17           # one seed, with its plan and its timeline
    python -m tests.support.simulation 0-4999       # a line for each seed that fails
    python -m tests.support.simulation death death:0-9     # a story, with mean and with random durations
    python -m tests.support.simulation containers:0-49 containers-death:0   # the job runs in containers
    python -m tests.support.simulation relayed-17 relayed-death   # any of these, through relays
    python -m tests.support.simulation late-cpu:0-9 late-gpu:0-9            # takes with late nodes
    python -m tests.support.simulation slurm:0-199      # unchanged Slurm jobs, each against its twin
    python -m tests.support.simulation pods:0-199       # the same for wrapped pods in Kubernetes

Each seed runs in a fork of this process, so that none leaves anything to the next.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import logging
import os
import pprint
import resource
import sys
import tempfile
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from tests.support.mutation import executed_lines
from tests.support.simulation import replacements
from tests.support.simulation.plan import Plan, plan_of
from tests.support.simulation.scheduler import scheduler
from tests.support.simulation.stories import STORIES
from tests.support.simulation.transcript import transcript_of

_SHARED_MEMORY = Path("/dev/shm")
_RELAYED = "relayed-"
_MOST_CPU_SECONDS = 60
"""Ends a seed in which the product loops without ever waiting."""


def _names(words: Iterable[str]) -> Iterator[str]:
    for word in words:
        if word.startswith(_RELAYED):
            yield from (_RELAYED + name for name in _names([word.removeprefix(_RELAYED)]))
            continue
        if not word[-1].isdigit():
            yield f"{word}:"
            continue
        story, colon, seeds = word.rpartition(":")
        first, _, last = seeds.partition("-")
        yield from (f"{story}{colon}{seed}" for seed in range(int(first), int(last or first) + 1))


def _scenario_of(name: str) -> tuple[Plan, type]:
    """Return a name's plan, and the class that runs it. Only the product as replaced may be imported."""
    from tests.support.simulation.scenario import Scenario

    # A story runs with any seed after its name, which moves only the instants.
    story, _, seed = name.removeprefix(_RELAYED).rpartition(":")
    if story.startswith("containers"):
        from tests.support.simulation.containers.plan import plan_named
        from tests.support.simulation.containers.scenario import ContainerScenario

        return plan_named(story, int(seed or 0)), ContainerScenario
    if story == "slurm":
        from tests.support.simulation.slurm.plan import slurm_plan
        from tests.support.simulation.slurm.scenario import SlurmScenario

        return slurm_plan(int(seed or 0)), SlurmScenario
    if story == "pods":
        from tests.support.simulation.pods.plan import pods_plan
        from tests.support.simulation.pods.scenario import PodScenario

        return pods_plan(int(seed or 0)), PodScenario
    if story in ("late-cpu", "late-gpu"):
        from tests.support.simulation.late_nodes.plan import late_plan
        from tests.support.simulation.late_nodes.scenario import LateScenario

        return late_plan(story, int(seed or 0)), LateScenario
    return STORIES[story] if story else plan_of(int(seed)), Scenario


def _simulate(name: str, folder: Path, *, debug: bool) -> dict[str, Any]:
    """Run one seed or story in this process, which can do nothing else afterwards."""
    plan, scenario_type = _scenario_of(name)
    if name.startswith(_RELAYED):
        sys.modules["cw_snapshot.coordinator.cluster.agents"].DIRECT_NODES = 1
    seed = name.removeprefix(_RELAYED).rpartition(":")[2]
    if seed:
        scheduler.random.seed(int(seed))
    else:
        # Every duration is the mean, so one more call in the product does not move all later events.
        scheduler.random.random = lambda: 0.5
    replacements.replace_the_standard_library()
    logging.root.setLevel(logging.DEBUG if debug else logging.INFO)
    scenario = scenario_type(plan, folder)
    executed_lines.start()
    try:
        scenario.run()
    except Exception:
        scheduler.fail(f"defect: the simulation has failed:\n{traceback.format_exc()}")
    timeline = "\n".join(scheduler.timeline).replace(str(folder), "")
    return {
        "seed": name,
        "failure": scheduler.failure,
        "seconds": round(scheduler.now),
        "faults": scenario.struck,
        "digest": hashlib.sha256(timeline.encode()).hexdigest(),
        "transcript": "" if seed else transcript_of(scheduler.notes).replace(str(folder), ""),
        "lines": executed_lines.stop(),
        "timeline": f"{pprint.pformat(plan, width=150)}\n{timeline}",
    }


def _in_a_fork(name: str, *, debug: bool) -> dict[str, Any]:
    _scenario_of(name)  # so that no fork pays for the imports
    replacements.index_names()
    place = _SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="cw-simulation-", dir=place) as folder:
        reading, writing = os.pipe()
        child = os.fork()
        if not child:
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)  # `run` warns if its input is a pipe
            resource.setrlimit(resource.RLIMIT_CPU, (_MOST_CPU_SECONDS,) * 2)
            try:
                with os.fdopen(writing, "w") as pipe:
                    json.dump(_simulate(name, Path(folder), debug=debug), pipe)
            except BaseException:
                traceback.print_exc(file=sys.__stderr__)
            finally:
                os._exit(0)
        os.close(writing)
        with os.fdopen(reading) as pipe:
            result = pipe.read()
        _, status = os.waitpid(child, 0)
    if not result:
        failure = f"defect: the seed's process has ended with {os.waitstatus_to_exitcode(status)}"
        return {"seed": name, "failure": failure, "timeline": failure, "lines": []}
    return json.loads(result)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("seeds", nargs="+", help="N, FIRST-LAST, STORY or STORY:N; - reads them from stdin")
    parser.add_argument("--json", action="store_true", help="print a line of JSON for each seed")
    parser.add_argument(
        "--debug", action="store_true", help="put the product's debug lines into the timeline"
    )
    parser.add_argument("--fail-fast", action="store_true", help="stop at the first seed that fails")
    options = parser.parse_args()
    if os.environ.get("PYTHONHASHSEED") != "0":  # or the order of a set would differ between runs
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], {**os.environ, "PYTHONHASHSEED": "0"})
    os.environ.clear()
    os.umask(0o022)
    replacements.replace_runtime()
    replacements.replace_the_rest()
    if options.seeds == ["-"]:
        for name in _names(map(str.strip, sys.stdin)):
            print(json.dumps(_in_a_fork(name, debug=options.debug)), flush=True)
        return 0
    try:
        names = list(_names(options.seeds))
        for name in names:
            _scenario_of(name)
    except (KeyError, ValueError) as error:
        parser.error(f"no such seed or story: {error}. The stories are: {', '.join(STORIES)}")
    failed = 0
    for name in names:
        result = _in_a_fork(name, debug=options.debug)
        failed += bool(result["failure"])
        if options.json:
            print(json.dumps(result), flush=True)
        elif len(names) == 1:
            print(result["timeline"])
        elif result["failure"]:
            lines = result["failure"].strip().splitlines()
            print(f"{name}: {' … '.join(dict.fromkeys([lines[0], lines[-1]]))}", flush=True)
        if failed and options.fail_fast:
            break
    print(f"{failed} of {len(names)} seeds have failed", file=sys.stderr)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
