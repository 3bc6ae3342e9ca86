"""What the tests about a node's daemons share: a job that runs what they ask, and a mount namespace."""

from __future__ import annotations

import ast
import ctypes
import os
import shutil
import socket
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.support.engine import Engine, eventually
from tests.support.users import PYTHON

EVALUATOR = Path(__file__).parent / "jobs/evaluator.py"
_CLONE_NEWNS = 0x20000


def ask(folder: Path, code: str) -> Any:
    """The value of the last line of the code, or the name of its exception; see jobs/evaluator.py."""
    answer = folder / "answer"
    (folder / "request").symlink_to(code)
    eventually(f"an answer to {code}", answer.is_symlink, 30)
    try:
        return ast.literal_eval(os.readlink(answer))
    finally:
        answer.unlink()


def command(folder: Path) -> list[str]:
    """The job's, for any user."""
    folder.chmod(0o777)
    return [PYTHON, "-S", str(shutil.copy(EVALUATOR, folder)), str(folder)]


def warnings(report: Any) -> list[Any]:
    """The findings of a take, except that the engine of a test works in /tmp."""
    return [one for one in report["findings"] if one["code"] != "volatile-files"]


def stop_and_keep(engine: Engine, *options: str) -> list[Any]:
    """Take the job with --stop. Returns the findings."""
    found = warnings(engine.take("job", "--stop", *options))
    eventually("it has ended", lambda: not engine.running())
    return found


def collector(name: str | Path, mode: int = 0o666) -> socket.socket:
    """A datagram socket of ours, like syslog's."""
    made = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    made.settimeout(60)
    if isinstance(name, Path):
        name.unlink(missing_ok=True)
    made.bind(str(name))
    if isinstance(name, Path):
        name.chmod(mode)
    return made


def with_private_mounts(work: Callable[[], None]) -> None:
    """Call it in a thread whose mounts, and those of the commands that it starts, are its own.
    /var/lib and /var/cache are empty there."""

    def inside() -> None:
        assert ctypes.CDLL(None).unshare(_CLONE_NEWNS) == 0
        subprocess.run(["mount", "--make-rprivate", "/"], check=True)
        for folder in ("/var/lib", "/var/cache"):
            subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "none", folder], check=True)
        work()

    with ThreadPoolExecutor(1) as thread:
        thread.submit(inside).result()
