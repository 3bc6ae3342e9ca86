"""An agent that serves containers, and containers that ask it."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from cw_snapshot.snapshot.files.build_ids import build_id
from cw_snapshot.snapshot.files.library_builds import LIBRARIES
from cw_snapshot.snapshot.native import native_dir
from tests.support.containers.runtimes import Box, Runtime
from tests.support.engine import COMMAND, COUNTER, Engine, eventually, whole_lines

COUNT = ["python3", "-c", COUNTER]


def other_build(folder: Path, mark: str = "next") -> dict[str, str]:
    """Variables with which an agent has another build of our libraries: the same code, but other build-ids
    and sizes. Each `mark` gives another."""
    native = folder / f"native-{mark}"
    if not native.exists():
        shutil.copytree(native_dir(), native)
        for library in (native / name for name in LIBRARIES):
            old = bytes.fromhex(build_id(library))[:16]
            new = hashlib.sha256(old + mark.encode()).digest()[:16]
            library.write_bytes(library.read_bytes().replace(old, new, 1) + mark.encode())
    return {"CW_SNAPSHOT_NATIVE_DIR": str(native)}


class Agent:
    """Runs until the engine's test ends.

    :param program: what stands for `cw-snapshot`.
    """

    def __init__(
        self, engine: Engine, *options: object, name: str = "cws", program: Sequence[object] = (COMMAND,)
    ) -> None:
        self.engine, self.folder = engine, engine.folder / name
        self.program, self._words = program, ["agent", "--standby-dir", self.folder, *options]
        self.start()

    def start(self, **variables: str) -> None:
        environment = {**self.engine.environment, "CW_SNAPSHOT_MAX_PAUSE": "60s", **variables}
        command = [*self.program, *self._words]
        self.process = self.engine.other_process(command, env=environment, stdout=subprocess.PIPE)
        with self.process.stdout:
            assert self.process.stdout.readline() == b"ready\n"

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def upgrade(self, mark: str = "next") -> None:
        """Restart it with :func:`other_build`."""
        self.kill()
        self.start(**other_build(self.engine.folder, mark))

    def run(self, runtime: Runtime, job: str, command: Sequence[str | Path], *options: str, **how) -> Box:
        """Start a container with cw-standby in front of its command."""
        volumes = [f"{self.folder}:/cws:ro", *how.pop("volumes", ())]
        standby = ["/cws/cw-standby", "--job-id", job, *options, "--", *command]
        return runtime.run(standby, volumes=volumes, **how)


def numbers(box: Box) -> list[int]:
    return [int(line) for line in whole_lines(box.logs()) if line.isdigit()]


def counts(box: Box) -> bool:
    """Wait until it has counted on (true) or ended (false)."""
    before = len(numbers(box))
    eventually("it counts or ends", lambda: len(numbers(box)) > before + 1 or not box.running())
    return box.running()
