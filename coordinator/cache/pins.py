"""The pin: all that a recovery needs to know of a cached snapshot when the store is away."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.format.commit import Commit, SnapshotRef, decode_commit

SCHEMA = "cw-snapshot/cache-pin/1"


@dataclass(frozen=True, slots=True)
class CachePin:
    job: str
    snapshot: str
    repository: str
    """Its address, without options."""
    objects: dict[str, int]
    """Bytes of each pack, index and manifest, on whichever node."""
    small: dict[str, str] = field(repr=False)
    """Config, keys and the draft of the commit by name, as the store has them, in base64."""

    @property
    def ref(self) -> SnapshotRef:
        return SnapshotRef(self.job, self.snapshot)

    def pending_commit(self, sealer: RepositoryCipher) -> Commit:
        """:raises IntegrityError: it is damaged, or of another repository."""
        return decode_commit(b64decode(self.small[self.ref.name]), self.ref, sealer)

    def to_json(self) -> dict[str, Any]:
        body = asdict(self)
        return {"schema": SCHEMA, "pin": body, "checksum": _checksum(body)}

    @classmethod
    def from_json(cls, document: Any) -> CachePin | None:
        """None if it is damaged, or of another version."""
        try:
            intact = (document["schema"], document["checksum"]) == (SCHEMA, _checksum(document["pin"]))
            return cls(**document["pin"]) if intact else None
        except (KeyError, TypeError):
            return None


def _checksum(body: Any) -> str:
    return layout.content_digest(json.dumps(body, sort_keys=True).encode())


def config_and_keys(store: Backend) -> dict[str, str]:
    """The objects that open a repository, for :attr:`CachePin.small`."""
    names = [layout.CONFIG, *(found.name for found in store.list(layout.KEYS))]
    return {name: b64encode(store.get_range(name)).decode() for name in names}


def choose_replica_nodes(
    nodes: Sequence[str], having: Collection[str], needs: Mapping[str, int]
) -> list[str]:
    """The two nodes that keep an object: those that have it, then those that need most of it, then the next
    in the ring, which spreads the copies evenly."""

    def merit(node: str) -> tuple[bool, int]:
        return node in having, needs.get(node, 0)

    at = nodes.index(max(nodes, key=merit))
    return [nodes[at], max([*nodes[at + 1 :], *nodes[:at]], key=merit)]
