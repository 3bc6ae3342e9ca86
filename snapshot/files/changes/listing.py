"""Lists one folder of a job, for a take and for a restore alike. Call it as the job's user."""

from __future__ import annotations

import os
import re
import stat
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

from blake3 import blake3

from cw_snapshot.snapshot.files.changes.harmless import HarmlessFiles
from cw_snapshot.snapshot.files.take.required_paths import birth_time
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path

MOST_NAMES_OF_FOLDER = 5_000_000
MOST_EXAMINED_OF_FOLDER = 50_000
"""In a folder with more names, data sets are looked for."""
DATA_SET_FILES = 10_000
"""More files with one suffix are a data set there, of which only the names are compared."""
WHOLE_DIGEST_BYTES = 16 << 20
"""Of a larger file, a digest covers only three samples."""
_SAMPLE_BYTES = 4096
_LARGEST_HOSTFILE = 256 << 10
_COMPARED_TYPES = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)
_WORD = re.compile(rb"[\w-]+")


@dataclass(frozen=True, slots=True)
class FolderListing:
    """What a folder holds now."""

    stat: os.stat_result
    identity: str
    """Tells the folder from one of the same path on another node's disk. It has no device number, since a
    volume gets a new one on each node.
    """
    names: Sequence[str]
    entries: dict[str, os.stat_result] = field(default_factory=dict)
    """The files, links and folders that are neither harmless nor part of a data set."""
    data_sets: dict[str, str] = field(default_factory=dict)
    """For the suffix of each data set, a digest of its names."""


class FolderTooLargeError(OSError):
    """A folder has more names than the caller can afford."""


def list_folder(
    path: str,
    root: Root,
    harmless: HarmlessFiles,
    *,
    most: int = MOST_NAMES_OF_FOLDER,
    only: Sequence[str] | None = None,
    data_sets: Collection[str] | None = None,
) -> FolderListing | None:
    """Return a folder's listing; None if all of it is harmless.

    :param only: look for just these names. One that ends with `*` stands for files such as NAME.csv.
    :param data_sets: the suffixes of its data sets; None to find them.
    :raises FolderTooLargeError: it has more than `most` names.
    :raises OSError: it is gone, or closed to the user.
    """
    with open_path(path, root) as folder:
        if only is not None:
            names = _with_prefixed(folder.path, only)
        else:
            with os.scandir(folder.path) as entries:
                names = [entry.name for entry in islice(entries, most + 1)]
            if len(names) > most:
                raise FolderTooLargeError
            if harmless.has_folder_with(path, names):
                return None
        listing = FolderListing(folder.stat, f"{folder.stat.st_ino} {birth_time(folder) or 0}", names)
        for name in _without_data_sets(listing, path, harmless, data_sets):
            try:
                entry = os.lstat(name, dir_fd=folder.fd)
            except FileNotFoundError:
                continue
            kind = stat.S_IFMT(entry.st_mode)
            if kind in _COMPARED_TYPES and not harmless.has_entry(path, name, is_folder=kind == stat.S_IFDIR):
                listing.entries[name] = entry
    return listing


def _with_prefixed(folder: Path, names: Sequence[str]) -> list[str]:
    prefixes = tuple(name[:-1] + separator for name in names if name.endswith("*") for separator in "._-")
    if not prefixes:
        return list(names)
    with os.scandir(folder) as entries:
        # A folder of such a name is more likely that of another run.
        files = (entry.name for entry in islice(entries, MOST_EXAMINED_OF_FOLDER) if not entry.is_dir())
        return list(dict.fromkeys([*names, *(name for name in files if name.startswith(prefixes))]))


def _without_data_sets(
    listing: FolderListing, path: str, harmless: HarmlessFiles, suffixes: Collection[str] | None
) -> Iterable[str]:
    """Put the folder's data sets into its listing, and return the other names."""
    if not suffixes and (suffixes is not None or len(listing.names) <= MOST_EXAMINED_OF_FOLDER):
        return listing.names
    by_suffix = defaultdict(list)
    for name in listing.names:
        _, dot, suffix = name.rpartition(".")
        by_suffix[suffix if dot else ""].append(name)
    if suffixes is None:
        suffixes = [suffix for suffix, names in by_suffix.items() if len(names) > DATA_SET_FILES]
    for suffix in suffixes:
        names = by_suffix.pop(suffix, [])
        # The sum does not depend on the order of the names, which saves sorting them.
        total = sum(map(zlib.crc32, os.fsencode("/".join(names)).split(b"/")))
        is_harmless = harmless.has_entry(path, f"any.{suffix}", is_folder=False)
        listing.data_sets[suffix] = "" if is_harmless else f"{len(names)} {total}"
    return [name for names in by_suffix.values() for name in names]


def content_of(path: str, root: Root) -> bytes | None:
    """Return a link's target, a small file's bytes, or samples of a large file; None if it can't be read."""
    parent, _, name = path.rpartition("/")
    with suppress(OSError), open_path(parent or "/", root) as folder:
        if stat.S_ISLNK(os.lstat(name, dir_fd=folder.fd).st_mode):
            return os.fsencode(os.readlink(name, dir_fd=folder.fd))
        fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=folder.fd)
        try:
            size = os.fstat(fd).st_size
            if size <= WHOLE_DIGEST_BYTES:
                return os.pread(fd, size, 0)
            offsets = (0, size // 2, size - _SAMPLE_BYTES)
            return b"".join(os.pread(fd, _SAMPLE_BYTES, offset) for offset in offsets)
        finally:
            os.close(fd)
    return None


def digest_of(content: bytes) -> str:
    return blake3(content).hexdigest(16)


def without_nodes(content: bytes, nodes: Sequence[str]) -> bytes:
    """Return a file's bytes without the names of the job's nodes, as for comparing two hostfiles.

    :param nodes: the scheduler's list of them, such as `n[1-2]`, and then each name.
    """
    if not nodes or len(content) > _LARGEST_HOSTFILE:
        return content
    names = set(map(os.fsencode, nodes))
    if "[" in nodes[0]:
        content = content.replace(os.fsencode(nodes[0]), b"\0")
    return _WORD.sub(lambda word: b"\0" if word[0] in names else word[0], content)
