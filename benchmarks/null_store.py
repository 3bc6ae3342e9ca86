"""A store that costs nothing: what a writer does by itself shows."""

from __future__ import annotations

from collections.abc import Iterator

from cw_snapshot.storage.backends.backend import Backend, StoredObject
from cw_snapshot.storage.backends.layout import PACKS
from cw_snapshot.storage.errors import ObjectMissingError
from cw_snapshot.storage.pages import Bytes


class NullStore(Backend):
    """Forgets packs but for their sizes, and keeps the little else in memory: it can be written to again and
    again, and knows every chunk, but nothing can be restored from it."""

    def __init__(self) -> None:
        self._sizes: dict[str, int] = {}
        self._kept: dict[str, bytes] = {}

    @property
    def location(self) -> str:
        return "nowhere"

    def put(self, name: str, data: Bytes) -> None:
        if not name.startswith(PACKS):
            self._kept[name] = bytes(data)
        self._sizes[name] = len(data)

    def put_if_absent(self, name: str, data: Bytes) -> bool:
        if name in self._sizes:
            return False
        self.put(name, data)
        return True

    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> Bytes:
        if name not in self._kept:
            raise ObjectMissingError(name=name, store=self.location)
        return self._kept[name][offset : None if length is None else offset + length]

    def list(self, prefix: str) -> Iterator[StoredObject]:
        return (StoredObject(n, size, 0.0) for n, size in [*self._sizes.items()] if n.startswith(prefix))

    def head(self, name: str) -> int | None:
        return self._sizes.get(name)

    def delete(self, name: str) -> None:
        self._sizes.pop(name, None)
        self._kept.pop(name, None)
