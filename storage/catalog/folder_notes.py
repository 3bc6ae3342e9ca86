"""Notes that tell, from one listing, in which folders of a large repository each commit has data.

So a folder's prune reads only the commits that concern it. A note is only a shortcut: a commit without a
valid one is read. The name of the empty object is `folders/<job>/<snapshot id>.<256 bits>.<tag>`.

Invariant: a note counts only for the very commit object that its writer has listed and then read. The tag is
a keyed hash that covers that object's size and time. So neither a forged note, nor one of an earlier commit
under the same id, hides data from a prune.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from blake3 import blake3

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import StoredObject
from cw_snapshot.storage.format.commit import SnapshotRef

_NOTE = re.compile(rf"{layout.FOLDER_NOTES}([^/]+)/([^.]+)\.([0-9a-f]{{64}})\.[0-9a-f]+")


def note_name(key: bytes, commit: StoredObject, folders: Collection[str]) -> str:
    """:param key: the repository's key for hashes."""
    return _name(key, commit, sum(1 << int(folder, 16) for folder in set(folders)))


def valid_notes(
    key: bytes, names: Iterable[str], commits: Mapping[SnapshotRef, StoredObject]
) -> dict[str, tuple[SnapshotRef, int]]:
    """Return the commit and the folders' bits of each note that counts, by its name."""
    valid = {}
    for note in filter(None, map(_NOTE.fullmatch, names)):
        ref = SnapshotRef(note[1], note[2])
        bits = int(note[3], 16)
        if ref in commits and note[0] == _name(key, commits[ref], bits):
            valid[note[0]] = (ref, bits)
    return valid


def without_data_in(folder: str, notes: Collection[tuple[SnapshotRef, int]]) -> set[SnapshotRef]:
    """Return the commits that have a note, and none that names the folder."""
    return {ref for ref, _ in notes} - {ref for ref, bits in notes if bits >> int(folder, 16) & 1}


def _name(key: bytes, commit: StoredObject, bits: int) -> str:
    text = f"{layout.FOLDER_NOTES}{commit.name.removeprefix(layout.SNAPSHOTS)}.{bits:064x}"
    tag = blake3(f"{text} {commit.size} {commit.modified:.6f}".encode(), key=key).hexdigest(16)
    return f"{text}.{tag}"
