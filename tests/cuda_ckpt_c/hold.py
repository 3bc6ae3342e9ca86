"""Calling cw-gpu, and leading a session with it."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

from tests.support import fake_gpu
from tests.support.engine import eventually
from tests.support.fake_gpu import Job

LIMIT = 60000
"""Milliseconds for what is to succeed; what is to be late gets `SHORT`."""
SHORT = 300
PATIENT = 2000
"""For what is late in one of several processes, and succeeds in the others."""


def call(cw_gpu: Path, *words: str | int, **environment: str) -> Any:
    done = subprocess.run(
        [cw_gpu, *map(str, words)],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, **environment},
    )
    assert done.returncode in (0, 1), done.stderr
    answer = json.loads(done.stdout)
    assert answer["ok"] == (done.returncode == 0)
    return answer


class Hold:
    """A session with cw-gpu."""

    def __init__(self, cw_gpu: Path, log: Path, *jobs: Job) -> None:
        self.log = log
        self.process = subprocess.Popen(
            [cw_gpu, "hold", "--log", log, *(str(job.pid) for job in jobs)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self.answer()["step"] == "ready"

    def answer(self) -> Any:
        assert self.process.stdout is not None
        return json.loads(self.process.stdout.readline())

    def outcome(self) -> Any:
        """Of a step that has waited."""
        while (answer := self.answer())["step"] == "waits":
            pass
        return answer

    def tell(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()

    def step(self, name: str, limit: int = LIMIT) -> Any:
        self.tell(f"{name} {limit}")
        return self.answer()

    def steps(self, *names: str) -> None:
        for name in names:
            assert self.step(name)["ok"], name

    def leave(self) -> int:
        """End stdin as a death does; returns the exit status."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        return self.process.wait(60)


def computes_on(job: Job) -> None:
    seen = len(job.lines())
    eventually("it computes on", lambda: len(job.lines()) > seen + 2)
    fake_gpu.assert_undisturbed([line.replace(line.split()[0], "0", 1) for line in job.lines()])
