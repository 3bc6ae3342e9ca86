"""Running the cases of a file in forks of a process that has imported torch. See checkpoint_cases.py."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest


@dataclass
class CaseServer:
    process: subprocess.Popen[str]

    def run(self, case: str, folder: Path) -> None:
        print(f"__main__:{case}", folder, file=self.process.stdin, flush=True)
        if failure := json.loads(self.process.stdout.readline()):
            pytest.fail(failure, pytrace=False)


@contextmanager
def serving(python: str | Path, cases: Path) -> Iterator[CaseServer]:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([python, cases], text=True, process_group=0, **pipes) as process:
        try:
            yield CaseServer(process)
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def cases_of(file: Path, but: str = "") -> list[object]:
    return [
        pytest.param(function, id=name, marks=[pytest.mark.slow] * bool(slow))
        for function, slow, name in re.findall(r"(?m)^def ((slow_)?case_(\w+))", file.read_text())
        if function != but
    ]
