"""The file `links` beside criu's images, which :mod:`.deleted_links` and our library in criu write.

Each line has one fact about a file that the job holds by a deleted name:

    named DEV INO WRITTEN PATH      the name that stays, in JSON; WRITTEN is 1 if the job can change the file
    copied DEV INO SIZE MTIME GHOST its bytes are in criu's image of deleted file number GHOST
    link N DEV INO SIZE MTIME       from our library in criu: link_remap.N was meant for this file
"""

from __future__ import annotations

import json
from pathlib import Path

from cw_snapshot.snapshot.files.special.link_search import InodeId, LinkedFile

LINKS_FILE = "links"
FIRST_COPY = 1 << 16
"""The number above which we number the copies of deleted files that we add to criu's images. criu numbers its
own copies from 1, so the two don't collide.
"""


def copied_line(linked_file: LinkedFile, number: int) -> str:
    device, inode = linked_file.identity
    return f"copied {device} {inode} {linked_file.size} {linked_file.mtime_ns} {number}\n"


def named_line(identity: InodeId, name: str, *, written: bool) -> str:
    device, inode = identity
    return f"named {device} {inode} {written:d} {json.dumps(name)}\n"


class LinksFile:
    """The parsed lines; none if the file is missing."""

    def __init__(self, folder: Path) -> None:
        self.names: dict[InodeId, str] = {}
        self.written: set[str] = set()
        self.copies: dict[tuple[int, ...], int] = {}
        """The number of each copy, by the file's version: its device, inode, size and mtime."""
        self.links: dict[int, tuple[int, ...]] = {}
        """The version of the file for which criu meant `link_remap.N`, by N."""
        path = folder / LINKS_FILE
        if not path.exists():
            return
        for line in path.read_text(encoding="utf-8").split("\n"):
            kind, _, rest = line.partition(" ")
            if kind == "named":
                device, inode, written, text = rest.split(" ", 3)
                name = json.loads(text)
                self.names[int(device), int(inode)] = name
                if written == "1":
                    self.written.add(name)
            elif kind == "copied":
                *version, number = map(int, rest.split())
                self.copies[tuple(version)] = number
            elif kind == "link":
                link, *version = map(int, rest.split())
                self.links[link] = tuple(version)

    def next_copy(self) -> int:
        return max(self.copies.values(), default=FIRST_COPY) + 1
