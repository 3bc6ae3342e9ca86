"""The broker of restores, migrations and dry runs. It is apart from `broker.py`, which imports numpy."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.interfaces import Claim


class RefusingBroker:
    """The `ChunkBroker` of an operation that stores no chunks."""

    def claim(self, ids: Sequence[bytes]) -> Sequence[Claim]:
        raise InternalError(what="chunks were claimed in an operation that stores none")
