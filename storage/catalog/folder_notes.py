"""Notes that tell, from one listing, in which folders of a large repository each commit has data.

A *large* repository is pruned one folder of packs at a time; there are 256, named `00` to `ff`. With the
notes, a folder's prune reads only the commits that concern it. A note is only a shortcut: a commit without a
valid note is read.

A note is an empty object named `folders/<job>/<snapshot id>.<256 bits>.<tag>`. Bit N is set if the commit has
data in the folder whose name is N in hexadecimal.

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
    """Return the name of the note which says that `commit` has data in `folders`.

    :param key: the repository's key for hashes.
    """
    return _name(key, commit, sum(1 << int(folder, 16) for folder in set(folders)))


def valid_notes(
    key: bytes, names: Iterable[str], commits: Mapping[SnapshotRef, StoredObject]
) -> dict[str, tuple[SnapshotRef, int]]:
    """Return the commit and the folders' bits of each note that counts, by its name."""
    valid = {}
    for name in names:
        match = _NOTE.fullmatch(name)
        if match is None:
            continue
        job, snapshot, hex_bits = match.groups()
        ref = SnapshotRef(job, snapshot)
        bits = int(hex_bits, 16)
        # Building the name again checks its tag.
        if ref in commits and name == _name(key, commits[ref], bits):
            valid[name] = (ref, bits)
    return valid


def without_data_in(folder: str, notes: Collection[tuple[SnapshotRef, int]]) -> set[SnapshotRef]:
    """Return the commits that have a note, and none that names the folder."""
    with_note = {ref for ref, _ in notes}
    with_data = {ref for ref, bits in notes if bits & (1 << int(folder, 16))}
    return with_note - with_data


def _name(key: bytes, commit: StoredObject, bits: int) -> str:
    text = f"{layout.FOLDER_NOTES}{commit.name.removeprefix(layout.SNAPSHOTS)}.{bits:064x}"
    tag = blake3(f"{text} {commit.size} {commit.modified:.6f}".encode(), key=key).hexdigest(16)
    return f"{text}.{tag}"
