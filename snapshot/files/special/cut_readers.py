"""Makes a restored job's reads of some descriptors fail, where an end of file or silence would mislead it.

Each becomes the write end of a pipe without a reader. A read then gives EBADF, and poll(2) and epoll(7) wake
up with an error.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from itertools import count
from pathlib import Path

from cw_snapshot.snapshot.criu import images


def make_unreadable(folder: Path, file_ids: Collection[int]) -> None:
    """Replace the pipes, FIFOs and inotify instances with these ids in criu's images."""
    if not file_ids:
        return
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    # With a new id, criu finds no data for the pipe, and a restore does not take it for a standard stream.
    used = {pipe.pipe_id for entry in entries for pipe in (entry.pipe, entry.fifo)}
    used.update(images.filled_pipes(folder / "pipes-data.img"))
    unused = (number for number in count(1) if number not in used)
    opened_by_id = {entry.id: entry.reg for entry in entries}
    replacements = {}
    for entry in entries:
        if entry.id not in file_ids:
            continue
        if entry.HasField("fifo"):
            old = opened_by_id[entry.fifo.regf_id]
        else:
            old = entry.ify if entry.HasField("ify") else entry.pipe
        flags = os.O_WRONLY | old.flags & os.O_NONBLOCK
        pipe = {"id": entry.id, "pipe_id": next(unused), "flags": flags, "fown": old.fown}
        replacements[entry.id] = type(entry)(type=images.FD_PIPE, id=entry.id, pipe=pipe)
    images.store(folder / "files.img", [replacements.get(entry.id, entry) for entry in entries])
    images.set_descriptor_type(folder, replacements, images.FD_PIPE)
