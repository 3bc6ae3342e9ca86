"""An agent that serves ordinary users, and commands of theirs."""

from __future__ import annotations

import json
import pwd
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.engine import COMMAND, Done, Engine

PYTHON = "/usr/bin/python3"
PROBE = (PYTHON, "-c", (Path(__file__).parent / "jobs/attributes.py").read_text())


def with_odd_values(role: str) -> tuple[str, ...]:
    """In front of the `agent` or the `caller`: a keyring, limits, priorities and the like of its own."""
    return (*PROBE, role)


def becoming(user: str) -> list[str]:
    """In front of a command. It may read everything, because our Python may be in root's home."""
    entry, reading = pwd.getpwnam(user), "+dac_read_search"
    ids = [f"--reuid={entry.pw_uid}", f"--regid={entry.pw_gid}", "--clear-groups"]
    return ["setpriv", *ids, f"--inh-caps={reading}", f"--ambient-caps={reading}", "--"]


def trail(state: Path) -> list[Any]:
    return [json.loads(line) for line in (state / "audit.jsonl").read_text().splitlines()]


class Users:
    """The agent ends with the engine."""

    def __init__(
        self, engine: Engine, around: tuple[str, ...] = (), command: Sequence[str | Path] = (COMMAND,)
    ) -> None:
        self.engine, self.socket = engine, engine.folder / "run" / "agent.sock"
        engine.environment |= {"CW_SNAPSHOT_SOCKET": str(self.socket), "CW_SNAPSHOT_MAX_PAUSE": "60s"}
        self.agent = engine.other_process(
            [*around, *command, "agent", "--user-socket", self.socket],
            env=engine.environment | {"ONLY_FOR_THE_AGENT": "1"},
            stdout=subprocess.PIPE,
        )
        assert self.agent.stdout and self.agent.stdout.readline() == b"ready\n"

    def start(
        self, *words: str | Path, user: str = "nobody", around: tuple[str, ...] = (), program: Path = COMMAND
    ) -> subprocess.Popen[bytes]:
        return self.engine.other_process(
            [*around, *becoming(user), program, *words],
            env=self.engine.environment,
            cwd="/usr",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    def run(self, *words: str | Path, **how: Any) -> Done:
        process = self.start(*words, **how)
        out, err = process.communicate(timeout=200)
        return Done(process.returncode, out.decode(), err.decode())

    def ok(self, *words: str | Path, **how: Any) -> Done:
        done = self.run(*words, **how)
        assert done.code == 0, f"{words}: exit {done.code}\n{done.out}\n{done.err}"
        return done
