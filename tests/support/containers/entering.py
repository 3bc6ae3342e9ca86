"""What `test_entering.py` shares with other tests."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.runtimes import lookup
from tests.support.containers.image import JOBS
from tests.support.containers.runtimes import Box, Runtime
from tests.support.engine import Engine, consecutive, eventually, whole_lines

PAIR = ["python3", "-B", "/jobs/pair.py"]
WAITS = ["sleep", "infinity"]


def start(runtime: Runtime, command: list[str], *volumes: str, **options: Any) -> Box:
    return runtime.run(command, volumes=[JOBS, *volumes], **options)


def counts(box: Box) -> list[str]:
    """All its lines, once there are more than now."""
    before = box.logs().count("\n")
    eventually("it counts on", lambda: box.logs().count("\n") > before + 2 or not box.running())
    lines = whole_lines(box.logs())
    assert box.running() and all(map(str.isdigit, lines)) and consecutive(lines), lines
    return lines


def taking(box: Box) -> list[str]:
    counts(box)
    return ["take", "--pid", str(lookup.job_root(lookup.of_pid(box.pid))), "job"]


def into(box: Box) -> list[str]:
    return ["restore", "latest:job", "--into", str(box.pid)]


def save(engine: Engine, box: Box) -> None:
    engine.ok(*taking(box))
    counts(box)
    box.remove()


def refused(engine: Engine, words: list[str], *reasons: str) -> None:
    done = engine.run(*words)
    assert done.code == 3 and all(reason in " ".join(done.err.split()) for reason in reasons), done.err


def place(pid: int) -> list[object]:
    spaces = [procfs.namespace(pid, kind) for kind in ("net", "uts", "ipc", "cgroup")]
    return [*spaces, Path(f"/proc/{pid}/cgroup").read_text(), Path(f"/proc/{pid}/root").stat()[1:3]]
