"""What `test_file_capture.py` shares with other tests."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.take import file_capture as file_evidence
from cw_snapshot.snapshot.files.take.file_capture import CapturedFiles

ROOT = Path("/")


def record(path: Path, flags: int = 1, **more: object) -> FileRecord:
    size = path.stat().st_size
    made = FileRecord(1, str(path), flags, pos=size, size=size, mode=path.stat().st_mode)
    return replace(made, **more)  # type: ignore[arg-type]


def completed(found: CapturedFiles) -> list[FileRecord]:
    return file_evidence.add_digests(file_evidence.capture_after_pause(found, ROOT), ROOT)


def content(carried: FileContents) -> bytes:
    data = bytearray(-(-carried.size // 4096) * 4096)
    for start, size in carried.runs():
        carried.read_into(start, memoryview(data)[start : start + size])
    return bytes(data[: carried.size])
