"""An agent that serves containers, and containers that ask it."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.containers.runtimes import Box, Runtime
from tests.engine import COMMAND, COUNTER, Engine, eventually

COUNT = ["python3", "-c", COUNTER]


class Agent:
    """Runs until the engine's test ends.

    :param program: what stands for `cw-snapshot`.
    """

    def __init__(
        self, engine: Engine, *options: object, name: str = "cws", program: Sequence[object] = (COMMAND,)
    ) -> None:
        self.engine, self.folder = engine, engine.folder / name
        self._command = [*program, "agent", "--standby-dir", self.folder, *options]
        self.start()

    def start(self) -> None:
        environment = {**self.engine.environment, "CW_SNAPSHOT_MAX_PAUSE": "60s"}
        self.process = self.engine.other_process(self._command, env=environment, stdout=subprocess.PIPE)
        with self.process.stdout:
            assert self.process.stdout.readline() == b"ready\n"

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def run(self, runtime: Runtime, job: str, command: Sequence[str | Path], *options: str, **how) -> Box:
        """Start a container with cw-standby in front of its command."""
        volumes = [f"{self.folder}:/cws:ro", *how.pop("volumes", ())]
        standby = ["/cws/cw-standby", "--job-id", job, *options, "--", *command]
        return runtime.run(standby, volumes=volumes, **how)


def numbers(box: Box) -> list[int]:
    return [int(line) for line in box.logs().splitlines() if line.isdigit()]


def counts(box: Box) -> bool:
    """Wait until it has counted on (true) or ended (false)."""
    before = len(numbers(box))
    eventually("it counts or ends", lambda: len(numbers(box)) > before + 1 or not box.running())
    return box.running()
