"""Simulate a script, and print the results as JSON: `python -m tests.support.simulation.comparison NAME`."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from pathlib import Path

from tests.support.simulation import replacements
from tests.support.simulation.scheduler import scheduler


def main(name: str) -> int:
    os.environ.clear()
    os.umask(0o022)
    replacements.replace_runtime()
    replacements.replace_the_rest()
    # These import the product, which must have been changed by then.
    from tests.support.simulation.comparison.scripts import SCRIPTS
    from tests.support.simulation.comparison.simulated_nodes import SimulatedNodes

    with tempfile.TemporaryDirectory(prefix="cw-simulation-") as folder:
        scheduler.random.seed(0)
        replacements.replace_the_standard_library()
        results = SimulatedNodes(Path(folder)).run(SCRIPTS[name])
    print(*scheduler.timeline, sep="\n", file=sys.__stderr__, flush=True)
    print(json.dumps(results), file=sys.__stdout__, flush=True)
    return int(bool(scheduler.failure))


if __name__ == "__main__":
    os._exit(main(sys.argv[1]))  # a usual exit would resume the threads of killed processes
