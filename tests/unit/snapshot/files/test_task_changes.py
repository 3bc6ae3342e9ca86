"""What a Slurm task has changed in an unpacked image, and its restore into another copy of that image."""

from __future__ import annotations

import os
import shutil
import stat
import time
from dataclasses import replace
from pathlib import Path

import pytest

from cw_snapshot.snapshot.files.container.areas import WritableAreas
from cw_snapshot.snapshot.files.container.changes_format import ChangeEntry, ChangeType
from cw_snapshot.snapshot.files.container.changes_walk import walk
from cw_snapshot.snapshot.files.container.changes_write import ChangeWriter
from cw_snapshot.snapshot.files.container.task_changes import turn_to_write
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot

AREAS = WritableAreas((), (), overlay=False)


def start_in(folder: Path) -> ContainerRoot:
    """Unpack an image, and start a task a tick of the files' clock later."""
    for name in ("usr/lib/old", "usr/lib/stays", "opt/tool/file"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("image")
        os.utime(folder / name, (1, 1))
    os.utime(folder / "opt/tool", (1, 1))
    time.sleep(0.02)
    folder.with_suffix(".start").touch()
    root = ContainerRoot(os.getpid())
    fd = os.open(folder, os.O_PATH)
    os.dup2(fd, root._fd)
    os.close(fd)
    root.task_began_ns = folder.with_suffix(".start").stat().st_ctime_ns
    return root


def changes(root: ContainerRoot) -> dict[str, ChangeEntry]:
    entries = {}
    for walked in walk(root, AREAS, "/"):
        kind = ChangeType.FOLDER if stat.S_ISDIR(walked.stat.st_mode) else ChangeType.FILE
        entry = ChangeEntry(walked.path, kind, mtime_ns=walked.stat.st_mtime_ns, size=walked.stat.st_size)
        entries[walked.path] = replace(entry, target=walked.of_image)
    return entries


def to_write(root: ContainerRoot, entries: dict[str, ChangeEntry]) -> list[str]:
    with turn_to_write(root, AREAS, ChangeWriter(AREAS, {"/": root._fd}), entries) as remaining:
        return list(remaining)


def test_only_changes_are_listed_and_deletions_are_repeated(tmp_path):
    old = start_in(tmp_path / "old")
    (tmp_path / "old/usr/lib/old").unlink()
    (tmp_path / "old/usr/lib/new").write_text("job")
    entries = changes(old)
    assert {path: entry.target for path, entry in entries.items()} == {
        "/usr": "",
        "/usr/lib": "/stays",
        "/usr/lib/new": "",
    }

    (tmp_path / "new/usr/lib").mkdir(parents=True)
    time.sleep(0.02)
    (tmp_path / "new/usr/lib/of-a-hook").touch()
    new = start_in(tmp_path / "new")
    assert to_write(new, entries) == list(entries)
    assert sorted(os.listdir(tmp_path / "new/usr/lib")) == ["of-a-hook", "stays"]

    shutil.copy2(tmp_path / "old/usr/lib/new", tmp_path / "new/usr/lib")  # by another task's restore
    assert to_write(new, entries) == ["/usr", "/usr/lib"]


def test_a_renamed_folder_of_the_image_is_refused(tmp_path):
    old = start_in(tmp_path / "old")
    (tmp_path / "old/opt/tool").rename(tmp_path / "old/opt/moved")
    with pytest.raises(OSError, match=r"the image lacks this folder.*/opt/moved"):
        to_write(start_in(tmp_path / "new"), changes(old))
    # The job starts from the top in this container.
    assert (tmp_path / "new/opt/tool/file").read_text() == "image"
