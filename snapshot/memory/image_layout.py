"""Reading a process's memory layout from criu's images: its mappings, and the pages that it shares since a
fork.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel.pagemap import Runs
from cw_snapshot.snapshot.memory import family_images

_ACCESS = ((1, "r"), (2, "w"), (4, "x"))
"""The bits PROT_READ, PROT_WRITE and PROT_EXEC, each with its letter in /proc/PID/maps."""
_FILE_BACKED = images.VMA_FILE_PRIVATE | images.VMA_FILE_SHARED


@dataclass(frozen=True, slots=True, order=True)
class DumpedMapping:
    """A memory mapping of a process in a snapshot, in human-readable form."""

    start: int
    end: int
    access: str
    """The permissions as /proc/PID/maps shows them, such as `rw-p`."""
    name: str
    """The mapped file, or empty."""


@dataclass(frozen=True, slots=True)
class FamilyShare:
    """The pages that a process in a snapshot shares with its parent or children since a fork, and where they
    are stored.
    """

    pages: str
    """Name of the image file that stores the pages which a group of processes share after a fork."""
    places: Runs
    """The memory ranges, as (address, bytes), of all pages that a group of processes share after a fork, in
    the order in which the group's image file stores them.
    """
    own: Runs
    """The memory ranges, as (address, bytes), in which this process still shares pages with its parent or
    children after a fork. They are a subset of the pages that are stored for that whole group of processes.
    """


def is_needed(name: str) -> bool:
    """Return whether the file with this name in a snapshot is one of criu's mm or pagemap images, which are
    needed to read a process's memory layout.
    """
    kind, _, file = name.partition("/")
    if kind == family_images.FOLDER:
        return file.startswith("pagemap-")
    return file.startswith(("mm-", "pagemap-"))


def mappings(folder: Path, ns_pid: int, files: Mapping[int, str]) -> list[DumpedMapping]:
    """Return the memory mappings of a dumped process, from criu's images in `folder`. Adjacent ones with the
    same permissions and file are merged.

    :param files: path of each file, by its id in the images.
    """
    merged: list[DumpedMapping] = []
    for vma in images.vmas(folder, ns_pid):
        access = "".join(letter if vma.prot & bit else "-" for bit, letter in _ACCESS)
        access += "p" if vma.flags & images.MAP_PRIVATE else "s"
        name = files.get(vma.file_id, "") if vma.status & _FILE_BACKED else ""
        previous = merged[-1] if merged else None
        if previous and (previous.end, previous.access, previous.name) == (vma.start, access, name):
            merged[-1] = DumpedMapping(previous.start, vma.end, access, name)
        else:
            merged.append(DumpedMapping(vma.start, vma.end, access, name))
    return merged


def family_share(folder: Path, ns_pid: int) -> FamilyShare | None:
    """Return the pages that a dumped process shares with its parent or children since a fork; None if the
    snapshot records none.
    """
    listing = folder / family_images.FOLDER / f"pagemap-{ns_pid}.img"
    if not listing.exists():
        return None
    head, *entries = images.load(listing, "pagemap", "pagemap_entry", head="pagemap_head")
    _, *own_entries = images.load(folder / listing.name, "pagemap", "pagemap_entry", head="pagemap_head")
    return FamilyShare(
        pages=f"pages-{head.pages_id}.img",
        places=[family_images.run_of(entry) for entry in entries],
        own=[family_images.run_of(entry) for entry in own_entries if entry.flags & family_images.PE_PARENT],
    )
