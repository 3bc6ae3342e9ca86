"""Documents of the state directory."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cw_snapshot.coordinator.records.directory import BusyError, job_lock, read_json, write_json


def test_a_document_that_cannot_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The old one stays, nothing else is left, and the error names the path."""
    path = tmp_path / "job.json"
    write_json(path, {"a": 1})

    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match=r"No space left on device.*job\.json"):
        write_json(path, {"a": 2})
    assert read_json(path) == {"a": 1}
    assert os.listdir(tmp_path) == ["job.json"]


def test_who_holds_a_lock_is_named(tmp_path: Path) -> None:
    code = (
        "import pathlib, sys; from cw_snapshot.coordinator.records.directory import job_lock as exclusive\n"
        "with exclusive(pathlib.Path(sys.argv[1]), 'llama'): print(flush=True); sys.stdin.read()"
    )
    lock = tmp_path / "llama.lock"
    command = [sys.executable, "-c", code, lock, "-m", "cw_snapshot.cli", "take", "llama"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        other.stdout.readline()
        with pytest.raises(BusyError) as refused, job_lock(lock, "llama"):
            pass
        assert refused.value.evidence == [f"pid {other.pid}: cw-snapshot take llama"]
        other.communicate()
    with job_lock(lock, "llama"):
        pass
