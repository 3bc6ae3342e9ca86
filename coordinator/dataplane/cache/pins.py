"""The pin file, which marks a snapshot as complete in a node's cache. It holds the metadata with which a
recovery restores that snapshot while the store is unreachable.

There are two formats:

- "By shares", the present one. A share is one tree's part of the snapshot (see `shares.py`). Each node's pin
  names only the shares that the node holds. `shares` and `trees` are set, and `objects` is empty.
- "By index", which earlier releases have left in caches, and which is only read. Each pin names all `objects`
  of the snapshot, and `trees` is 0.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.documents import parse_object
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.format.commit import Commit, SnapshotRef, decode_commit

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.caches import CachePinJson

_BY_INDEX = "cw-snapshot/cache-pin/1"
_BY_SHARES = "cw-snapshot/cache-pin/2"


@dataclass(frozen=True, slots=True)
class CachePin:
    """The content of a pin file, which describes one cached snapshot. A take's cache folder that has this
    file is complete on its node.
    """

    job: str
    snapshot: str
    repository: str
    """The path or URL of the snapshot's repository, without the URL's options."""
    objects: dict[str, int]
    """The size in bytes of each pack, index and manifest of the snapshot, whichever node caches it. Empty if
    the snapshot is cached by shares.
    """
    small: dict[str, str] = field(repr=False)
    """The small objects needed to open the snapshot without the store, by name, in base64: the repository's
    config and keys, and the commit that the take is going to write. Of a snapshot that is cached by shares,
    only a few nodes have the commit.
    """
    shares: dict[str, dict[str, int]] = field(default_factory=dict)
    """The shares (`shares.Share`) that this node holds, by the number of their tree."""
    trees: int = 0
    """The number of the snapshot's trees; 0 unless it is cached by shares."""

    @property
    def ref(self) -> SnapshotRef:
        return SnapshotRef(self.job, self.snapshot)

    @property
    def has_commit(self) -> bool:
        return self.ref.name in self.small

    def pending_commit(self, cipher: RepositoryCipher) -> Commit:
        """Decode the snapshot's commit, which may not be in the store yet.

        :raises IntegrityError: the commit is damaged, or belongs to another repository.
        """
        return decode_commit(b64decode(self.small[self.ref.name]), self.ref, cipher)

    def to_json(self) -> CachePinJson:
        body = {part.name: getattr(self, part.name) for part in fields(self)}
        return {"schema": _BY_SHARES, "pin": body, "checksum": _checksum(body)}

    @classmethod
    def from_json(cls, document: Any) -> CachePin | None:
        """Parse the JSON file that describes a cached snapshot. Return None if it is damaged or has another
        schema version.
        """
        try:
            has_known_schema = document["schema"] in (_BY_INDEX, _BY_SHARES)
            intact = has_known_schema and document["checksum"] == _checksum(document["pin"])
            return cls(**document["pin"]) if intact else None
        except (KeyError, TypeError):
            return None


def _checksum(body: Any) -> str:
    return layout.content_digest(json.dumps(body, sort_keys=True).encode())


def config_and_keys(store: Backend) -> dict[str, str]:
    """Read a repository's config and key objects, which are needed to open it. Return their content in
    base64, by object name, as :attr:`CachePin.small` holds it.
    """
    names = [layout.CONFIG, *(key_object.name for key_object in store.list(layout.KEYS))]
    return {name: b64encode(store.get_range(name)).decode() for name in names}


def is_same_repository(first: Mapping[str, str], second: Mapping[str, str]) -> bool:
    """Compare two results of :func:`config_and_keys`. `repo upgrade` changes a config, but not its id."""
    if first[layout.CONFIG] == second[layout.CONFIG]:
        return True
    try:
        repository_ids = {
            parse_object(b64decode(objects[layout.CONFIG]))["id"] for objects in (first, second)
        }
        return len(repository_ids) == 1
    except (ValueError, KeyError, TypeError):  # a damaged config
        return False
