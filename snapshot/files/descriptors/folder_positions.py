"""Checks that a folder which the job is listing goes on with the same entries after a restore.

criu seeks to the position that the descriptor had. A position means something only on the file system that
gave it out: ext4, for example, orders entries by a hash with a seed of its own. In a copy of the folder, the
job would read some entries twice and others never. Nothing identifies a shared file system on all its
clients, so a take records the next names, and a restore compares them.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import Enum
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.records import KERNEL_FS_PREFIXES, absolute
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path
from cw_snapshot.snapshot.tree_metadata import FolderPosition

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import MetadataParts, TreeMetadata

KEY: Final = "folder_positions"
"""The key in a tree's metadata. Snapshots of the first three releases lack it."""
CODE = "folder-position"
RECORDED_NAMES = 64
_COMPARED_NAMES = 16 * RECORDED_NAMES
"""How many names a restore reads. They are more, because the folder may have grown."""


class NameComparison(Enum):
    """How the names that follow a position differ from those at the take."""

    SAME = "same"
    """They don't, except for entries that were deleted."""
    UNPROVEN = "unproven"
    """There are other names too. They may be new entries, or entries that the job has read already."""
    WRONG = "wrong"
    """An entry that the job has not read yet is not where it was, so the position means something else."""


def to_metadata(folder: Path, root: Root) -> MetadataParts:
    """Return the metadata about each folder that the job has begun to list, by criu's images in `folder`."""
    positions = set()
    for entry in images.load(folder / "files.img", "fdinfo", "file_entry"):
        is_readable_folder = stat.S_ISDIR(entry.reg.mode) and not entry.reg.flags & os.O_PATH
        if is_readable_folder and entry.reg.pos:
            positions.add((absolute(entry.reg.name), entry.reg.pos))

    records = []
    for path, position in sorted(positions):
        if path.startswith(KERNEL_FS_PREFIXES):
            continue
        with suppress(OSError), open_path(path, root) as handle:  # a deleted folder has no entries
            names = _names_from(handle.path, position, RECORDED_NAMES)
            records.append(FolderPosition(path=path, position=position, names=names))
    return {KEY: records} if records else {}


def _names_from(folder: Path, position: int, max_names: int) -> list[str]:
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.lseek(fd, position, os.SEEK_SET)
        with os.scandir(fd) as entries:
            return [entry.name for entry in islice(entries, max_names)]
    finally:
        os.close(fd)


def compare(recorded: Sequence[str], existing: Sequence[str], now: Sequence[str]) -> NameComparison:
    """Judge the names that follow a position `now`. No I/O.

    :param recorded: the names that followed at the take.
    :param existing: those of them that the folder still has.
    """
    # `in` advances the iterator, so this checks that the names occur in the same order.
    rest = iter(now)
    if not all(name in rest for name in existing):
        return NameComparison.WRONG
    # If the take saw the folder's end, nothing may follow. With no name left, nothing can be compared.
    compare_all = len(recorded) < RECORDED_NAMES or not existing
    compared = now if compare_all else now[: len(existing)]
    return NameComparison.SAME if list(compared) == list(existing) else NameComparison.UNPROVEN


def findings(metadata: TreeMetadata, root: Root, *, keep: bool) -> list[Finding]:
    """Return a finding for each folder that would go on with other entries. Call it as the job's owner.

    :param keep: the user has chosen `--files keep`, so nothing is refused.
    """
    return [finding for recorded in metadata.get(KEY, ()) for finding in _check(recorded, root, keep)]


def _check(recorded: FolderPosition, root: Root, keep: bool) -> Iterator[Finding]:
    try:
        with open_path(recorded["path"], root) as handle:
            names_now = _names_from(handle.path, recorded["position"], _COMPARED_NAMES)
            existing = [name for name in recorded["names"] if os.path.lexists(handle.path / name)]
    except OSError:
        return  # the checks of the job's paths refuse a folder that is missing or closed to its owner
    comparison = compare(recorded["names"], existing, names_now)
    if comparison is NameComparison.UNPROVEN:
        what = (
            "the job is listing a folder that has more entries now; unless these entries are new, the job "
            "reads them twice"
        )
        fix = "if this is a copy of the folder, check what the job reads"
        yield Finding(CODE, Severity.WARNING, what, recorded["path"], fix)
    elif comparison is NameComparison.WRONG:
        what = (
            "the job is listing a folder whose order differs here; the job repeats some entries and skips "
            "others"
        )
        fix = (
            "use a node with the same file system, or accept that with `restore --files keep`. A job that "
            "lists the folder at once, as with os.listdir(), can be restored on any node"
        )
        yield Finding(CODE, Severity.WARNING if keep else Severity.REFUSAL, what, recorded["path"], fix)
