"""Draw one-line faults in the control plane, and print those that the unit tests don't catch.

    python -m tests.support.mutation --seed 7 --count 100

It changes the checkout's files while it runs, so use a clone of its own.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from tests.support.mutation import PROJECT, executed_lines, source_files
from tests.support.mutation.changes import Mutation, mutations_of

_PYTEST = [sys.executable, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", "--tb=no"]
_FOLDERS = (
    "cluster",
    "node/phases",
    "operations",
    "policy",
    "protocol",
    "recovery",
    "standby",
    "test_sim*.py",
)
_FAILED = 1


def _record_lines(path: Path) -> None:
    tests = [test for pattern in _FOLDERS for test in (PROJECT / "tests/unit/coordinator").glob(pattern)]
    environment = {**os.environ, executed_lines.VARIABLE: str(path)}
    subprocess.run(
        [*_PYTEST, "-p", executed_lines.__name__, *tests], cwd=PROJECT, env=environment, check=True
    )


def _tests_by_line(path: Path) -> dict[tuple[str, int], set[str]]:
    tests = defaultdict(set)
    for test, _, lines in map(json.loads, path.read_text().splitlines()):
        for file, line in lines:
            tests[file, line].add(test)
    return tests


def _is_caught(mutation: Mutation, tests: set[str]) -> bool:
    path = PROJECT / mutation.file
    source = path.read_bytes()
    # Python would take the bytecode of a mutation for that of the original, if both have one size and second.
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "1"}
    # Random seeds cost most, and check least.
    ordered = sorted(tests, key=lambda test: ("test_seed" in test, "::test_story[" not in test, test))
    try:
        path.write_bytes(mutation.apply(source))
        ended = subprocess.run(
            [*_PYTEST, "--timeout=90", *ordered],
            cwd=PROJECT,
            env=environment,
            capture_output=True,
            check=False,
        )
    finally:
        path.write_bytes(source)
    assert ended.returncode in (0, _FAILED), f"{mutation}: {ended.stdout.decode()}{ended.stderr.decode()}"
    return ended.returncode == _FAILED


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--count", type=int, default=100)
    parser.add_argument("--lines", type=Path, help="keep each test's lines in this file, for the next draw")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        lines = (options.lines or Path(folder, "lines")).absolute()
        if not lines.exists():
            _record_lines(lines)
        tests_by_line = _tests_by_line(lines)
    possible = [
        change for file in source_files() for change in mutations_of(file, (PROJECT / file).read_bytes())
    ]
    caught = 0
    for mutation in random.Random(options.seed).sample(possible, options.count):  # noqa: S311
        tests = {test for line in mutation.lines for test in tests_by_line[mutation.file, line]}
        is_caught = bool(tests) and _is_caught(mutation, tests)
        caught += is_caught
        print("caught" if is_caught else f"MISSED by {len(tests)} tests", mutation, flush=True)
    print(f"{caught} of {options.count} mutations were caught; {len(possible)} are possible")


if __name__ == "__main__":
    main()
