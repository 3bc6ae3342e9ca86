"""Recording how much GPU memory a job needs back when a take had to leave it stopped, because other programs
had taken that memory.

`gpu-back` checks that as much is free before it resumes the job: the driver allows only one try at copying
the memory back.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from cw_snapshot.snapshot.kernel import procfs

FOLDER = Path("/run/cw-snapshot/gpu")
"""The folder that records how much GPU memory stopped processes need in order to resume. A reboot clears it,
along with the processes.
"""


def record_name(pid: int) -> str:
    """Return the name of the file about a process. No later process has the same."""
    return f"{pid}.{procfs.read_stat(pid).starttime}"


def record(pids: Iterable[int], wanted: Mapping[str, int]) -> None:
    """Record how much GPU memory these stopped processes need in total to resume, in bytes per GPU."""
    write_records(FOLDER, {pid: dict(wanted) for pid in pids})


def write_records(folder: Path, records: Mapping[int, object]) -> None:
    """Write a JSON file about each of these processes, and delete those about processes that have ended."""
    folder.parent.mkdir(mode=0o755, exist_ok=True)
    folder.mkdir(mode=0o700, exist_ok=True)
    for path in folder.iterdir():
        with suppress(procfs.ProcessGoneError):
            # The name still matches only if the same process has that pid.
            if record_name(int(path.name.partition(".")[0])) == path.name:
                continue
        path.unlink(missing_ok=True)
    for pid, content in records.items():
        with suppress(procfs.ProcessGoneError):
            (folder / record_name(pid)).write_text(json.dumps(content))


def needed_by(pids: Iterable[int]) -> dict[str, int]:
    """Return the GPU memory that was recorded for these processes of one tree, in bytes by GPU UUID."""
    bytes_by_uuid: dict[str, int] = {}
    for pid in pids:
        with suppress(procfs.ProcessGoneError, FileNotFoundError):
            bytes_by_uuid |= json.loads((FOLDER / record_name(pid)).read_text())
    return bytes_by_uuid


def forget(pids: Iterable[int]) -> None:
    """Delete the record of how much GPU memory these processes need, once they have it back."""
    for pid in pids:
        with suppress(procfs.ProcessGoneError):
            (FOLDER / record_name(pid)).unlink(missing_ok=True)
