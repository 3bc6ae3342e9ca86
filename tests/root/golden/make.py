"""Takes a golden snapshot in today's format, as root, from the project's folder:

python -m tests.root.golden.make NAME [--encrypt]

The key of an encrypted one is put beside it.
"""

from __future__ import annotations

import os
import platform
import shutil
import sys
from pathlib import Path
from unittest.mock import patch

from cw_snapshot.cli.main import run
from cw_snapshot.snapshot import containers, platform_facts
from tests.engine import Engine

GOLDEN = Path(__file__).parent
PLACE = Path("/var/tmp/cw-snapshot-golden")
"""Where the job was, and has to be again: paths are in the images."""
JOB = "count"
LEAST_LINES = 50
"""The job had counted so far, at least, when it was taken."""


def put_program() -> None:
    """Its mode is compared, and git keeps only a part of it."""
    PLACE.mkdir()
    shutil.copyfile(GOLDEN / JOB, PLACE / JOB)
    (PLACE / JOB).chmod(0o755)


def key_of(name: str) -> Path:
    """The key file of an encrypted one; there is none for others."""
    return GOLDEN / f"{name}.key"


def main(name: str, *, encrypt: bool) -> int:
    put_program()
    engine = Engine(PLACE)
    if encrypt:
        shutil.copyfile(engine.encrypt(), key_of(name))
    try:
        # No environment, and no limit that another kernel may find too high.
        engine.job(JOB, ["prlimit", "--nofile=1024", "env", "-i", PLACE / JOB])
        engine.wait_lines(JOB, LEAST_LINES)
        with (
            patch.dict(os.environ, engine.environment),
            patch.object(platform, "node", lambda: "golden"),
            # It uses none but those that every processor has.
            patch.object(platform_facts, "cpu_instructions", frozenset),
            patch.object(containers, "inside", bool),
            patch.object(sys, "argv", ["cw-snapshot", "take", JOB, "--stop"]),
        ):
            code = run()
        if code == 0:
            shutil.copytree(engine.repository, GOLDEN / name)
        return code
    finally:
        engine.clean_up()
        shutil.rmtree(PLACE)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], encrypt="--encrypt" in sys.argv[2:]))
