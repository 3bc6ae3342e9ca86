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
"""PROT_READ, PROT_WRITE and PROT_EXEC."""


@dataclass(frozen=True, slots=True, order=True)
class DumpedMapping:
    """A mapping in human-readable form."""

    start: int
    end: int
    access: str
    """The permissions as /proc/PID/maps shows them, such as `rw-p`."""
    name: str
    """The mapped file, or empty."""


@dataclass(frozen=True, slots=True)
class FamilyShare:
    """The pages that a process shares with the others of its fork family."""

    pages: str
    """Name of the family's pages image."""
    places: Runs
    """Where the pages of that image are in memory, in the order of the image."""
    own: Runs
    """Those of the pages that this process has."""


def is_needed(name: str) -> bool:
    """Return whether this module reads the image that has this stream name."""
    kind, _, file = name.partition("/")
    return (
        file.startswith("pagemap-") if kind == family_images.FOLDER else file.startswith(("mm-", "pagemap-"))
    )


def mappings(folder: Path, ns_pid: int, files: Mapping[int, str]) -> list[DumpedMapping]:
    """Return the mappings of a process, with identical adjacent ones merged.

    :param files: path of each file, by its id in the images.
    """
    found: list[DumpedMapping] = []
    for vma in images.vmas(folder, ns_pid):
        access = "".join(letter if vma.prot & bit else "-" for bit, letter in _ACCESS)
        access += "p" if vma.flags & images.MAP_PRIVATE else "s"
        name = files.get(vma.file_id, "") if vma.status & _OF_FILES else ""
        before = found[-1] if found else None
        if before and (before.end, before.access, before.name) == (vma.start, access, name):
            found[-1] = DumpedMapping(before.start, vma.end, access, name)
        else:
            found.append(DumpedMapping(vma.start, vma.end, access, name))
    return found


_OF_FILES = images.VMA_FILE_PRIVATE | images.VMA_FILE_SHARED


def family_share(folder: Path, ns_pid: int) -> FamilyShare | None:
    """Return the pages that a process shares with its fork family; None if it is in none."""
    listing = folder / family_images.FOLDER / f"pagemap-{ns_pid}.img"
    if not listing.exists():
        return None
    head, *entries = images.load(listing, "pagemap", "pagemap_entry", head="pagemap_head")
    _, *own = images.load(folder / listing.name, "pagemap", "pagemap_entry", head="pagemap_head")
    return FamilyShare(
        pages=f"pages-{head.pages_id}.img",
        places=[family_images.run_of(entry) for entry in entries],
        own=[family_images.run_of(entry) for entry in own if entry.flags & family_images.PE_PARENT],
    )
