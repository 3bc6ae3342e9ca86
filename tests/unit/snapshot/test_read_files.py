"""The files that a running process reads are compared by build-id or content, without a dump."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from cw_snapshot.snapshot.files.build_ids import build_id
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.kernel import tree
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT
from cw_snapshot.snapshot.kernel.process_info import gather
from cw_snapshot.snapshot.migration import read_files


@pytest.fixture
def folder() -> Iterator[Path]:
    """Not in /tmp, whose files are sent along."""
    with TemporaryDirectory(dir="/var/tmp") as made:
        yield Path(made)


@pytest.fixture
def records(folder: Path, tmp_path: Path) -> list[FileRecord]:
    shutil.copy("/bin/sh", folder / "program")
    for path in (folder / "data", tmp_path / "unpacked"):
        path.write_text("abcd" * (1 << 19))
    (folder / "small").write_text("abcd")
    script = f"exec 3<{folder}/data 4>{folder}/out 5<{tmp_path}/unpacked 6<{folder}/small; echo; read line"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([folder / "program", "-c", script], **pipes) as process:
        process.stdout.readline()
        return read_files.describe(gather(tree.find(process.pid)), ROOT)


def refused(records: list[FileRecord]) -> dict[str, str]:
    return {Path(f.evidence.partition(":")[0]).name: f.code for f in read_files.compare(records, ROOT)}


def test_times_and_what_is_sent_along_do_not_matter(
    records: list[FileRecord], folder: Path, tmp_path: Path
) -> None:
    for name in ("program", "data"):
        os.utime(folder / name, (1, 1))
    (folder / "out").unlink()
    (folder / "small").write_text("edited")
    (tmp_path / "unpacked").unlink()
    assert refused(records) == {}


def test_other_contents_with_the_same_size_and_time(records: list[FileRecord], folder: Path) -> None:
    own = bytes.fromhex(build_id(folder / "program"))[:16]
    for name, old, new in (("data", b"abcd", b"abce"), ("program", own, bytes(16))):
        before = (folder / name).stat()
        (folder / name).write_bytes((folder / name).read_bytes().replace(old, new))
        os.utime(folder / name, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert refused(records) == {"data": "file-differs", "program": "file-differs"}


def test_a_missing_file(records: list[FileRecord], folder: Path) -> None:
    (folder / "data").unlink()
    assert refused(records) == {"data": "file-missing"}
