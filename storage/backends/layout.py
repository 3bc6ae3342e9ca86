"""The names of a repository's objects, and reading objects that are named by their hash.

docs/internals/repository.md has a table of all kinds of objects.
"""

from __future__ import annotations

import re

from blake3 import blake3

from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.errors import IntegrityError
from cw_snapshot.storage.pages import Bytes

CONFIG = "config"
PACKS = "packs/"
INDEXES = "index/"
MANIFESTS = "manifests/"
LOCATIONS = "locations/"
"""Name prefix of the objects that each list the packs of one tree, so that its readers need no other
index.
"""
METADATA = "metadata/"
"""Name prefix of the copies of large manifests' metadata, for readers that need nothing else of them."""
HINTS = "hints/"
"""Name prefix of the objects from which a tree's next take learns what the last one stored, even if that one
did not commit.
"""
SNAPSHOTS = "snapshots/"
KEYS = "keys/"
SPARE = "spare/"
"""Name prefix of the backup copies of the repository's config and encryption keys, without which nothing can
be read. A user restores them by hand.
"""
PINS = "pins/"
DELETING = "deleting/"
"""Name prefix of the empty objects that each announce the deletion of a snapshot (`pins.py`)."""
FOLDER_NOTES = "folders/"
"""Name prefix of the empty objects that say in which folders a commit has data."""
TRASH = "trash/"
"""Name prefix of the *trash entries*: lists of the packs and manifests that are marked for deletion."""
PRUNES = "prunes/"
"""Name prefix of the empty objects by which scheduled prunes take turns."""
PROBES = "probes/"
"""Name prefix of the short-lived objects that we write to test the store, for example to read its clock or to
learn whether we may delete.
"""
BAD = "bad/"
"""Name prefix of the empty objects that mark a snapshot as bad: it could not be restored, or was found
damaged.
"""
RUNS = "runs/"
"""Name prefix of the records that say on which machine a job runs, or how it has ended (`run_records.py`)."""

FOLDERS = tuple(f"{number:02x}" for number in range(256))
"""The 256 folders of packs. A pack is in the folder of its digest's first two digits. A *large* repository,
which is pruned folder by folder, also keeps index objects and trash entries in such folders.
"""

_DIGEST = re.compile(r"[0-9a-f]{64}", re.ASCII)


def is_digest(text: str) -> bool:
    """Return whether `text` has the form of a content digest: 64 hexadecimal digits."""
    return _DIGEST.fullmatch(text) is not None


def content_digest(data: Bytes) -> str:
    """Return the digest that names an object with this content: its unkeyed BLAKE3-256 in hexadecimal."""
    return blake3(data).hexdigest()


def folder_of_pack(digest: str) -> str:
    return digest[:2]


def pack_name(digest: str) -> str:
    return f"{PACKS}{folder_of_pack(digest)}/{digest}"


def in_folder(prefix: str, folder: str) -> str:
    """Return the prefix of one folder below `prefix`, or `prefix` itself if `folder` is empty."""
    return f"{prefix}{folder}/" if folder else prefix


def folder_in(name: str) -> str:
    """Return the folder in the name of an index object or a trash entry, or "" if the name has none."""
    parts = name.split("/")
    return parts[1] if len(parts) == 3 else ""


def index_name(key: str) -> str:
    """Return an index object's name. Its `key` is `DIGEST`, or in a large repository `FOLDER/DIGEST`."""
    return INDEXES + key


def manifest_name(digest: str) -> str:
    return MANIFESTS + digest


def locations_name(digest: str) -> str:
    return LOCATIONS + digest


def metadata_name(digest: str) -> str:
    return METADATA + digest


def hints_prefix(job: str, tree: int) -> str:
    return f"{HINTS}{job}/{tree}/"


def commit_name(job: str, snapshot: str) -> str:
    return f"{SNAPSHOTS}{job}/{snapshot}"


def key_name(key_id: str) -> str:
    return KEYS + key_id


def mark_name(job: str, snapshot: str) -> str:
    return f"{BAD}{job}/{snapshot}"


def digest_of(name: str) -> str | None:
    """Return the digest at the end of an object's name, or None if the name does not end with one."""
    last = name.rpartition("/")[2]
    return last if is_digest(last) else None


def read_whole(backend: Backend, name: str, *, limit: int, damaged: type[IntegrityError]) -> bytes:
    """Read the whole object `name`. If it is larger than `limit` bytes, do not read it, and raise an error of
    the class `damaged`.
    """
    data = backend.get_whole(name, limit)
    if isinstance(data, int):
        raise damaged(name=name, what=f"it has {data} bytes, more than the {limit} allowed")
    return bytes(data)


def read_verified(backend: Backend, name: str, *, limit: int, damaged: type[IntegrityError]) -> bytes:
    """Read the whole object `name`, whose name ends with the hash of its content. Raise an error of the class
    `damaged` if the content has another hash, or is larger than `limit` bytes.
    """
    data = read_whole(backend, name, limit=limit, damaged=damaged)
    if content_digest(data) != digest_of(name):
        raise damaged(name=name, what="its hash does not match its name")
    return data
