"""An ordinary user's client and the node's agent refuse each other if they are of different releases."""

from __future__ import annotations

import socket
import subprocess
from pathlib import Path

import pytest

from cw_snapshot._system.build import this_build
from tests.release.installation import TODAY, Installation
from tests.support.engine import Engine
from tests.support.users import Users

pytestmark = [pytest.mark.root, pytest.mark.slow]

_CLI = ("-I", "-m", "cw_snapshot.cli")
_JOB = ("--job-id", "nobody.job", "--", "sleep", "600")
_CALL = """
import cw_snapshot as cw
run = cw.run
print("imported", flush=True)
open(0).read()
try: run(["sleep", "600"], job_id="nobody.job")
except cw.CwError as error: print(error.code, int(error.exit_code), error)
"""


def _assert_names_both(text: str) -> None:
    assert all(part in text for part in (socket.gethostname(), "0.3.0", this_build().version)), text


@pytest.mark.parametrize("old", ["client", "agent", "agent with today's files"])
def test_nothing_is_done_across_releases(engine: Engine, lasting: Path, previous: Path, old: str) -> None:
    released = Installation(lasting, previous)
    agent, client = (TODAY, released.python) if old == "client" else (released.python, TODAY)
    users = Users(engine, command=(agent, *_CLI))
    if old == "agent with today's files":
        released.upgrade()

    text = users.run(*_CLI, "run", *_JOB, program=client)
    assert text.code == 3
    _assert_names_both(text.err)
    assert users.run(*_CLI, "run", "--json", *_JOB, program=client).json["code"] == "version-differs"
    assert "version-differs 3" in users.ok("-I", "-c", _CALL, program=client).out
    assert engine.ok("ps", "--all", "--json").json["jobs"] == []


def test_a_program_that_has_imported_the_api_before_an_upgrade(
    engine: Engine, lasting: Path, previous: Path
) -> None:
    released = Installation(lasting, previous)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    program = engine.other_process([released.python, "-I", "-c", _CALL], env=engine.environment, **pipes)
    assert program.stdout.readline() == "imported\n"
    released.upgrade()
    printed, _ = program.communicate(timeout=60)
    assert printed.startswith("version-differs 3")
    _assert_names_both(printed)
    assert engine.ok("ps", "--all", "--json").json["jobs"] == []
