"""The base class of the storage backends that put the nodes' caches in front of the store."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import copy
from functools import cache
from typing import Self

from cw_snapshot.storage.backends.backend import Backend, StoredObject
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.pages import Bytes


class ForwardingBackend(Backend):
    """A backend that forwards every call to the store at `url`, which it opens on first use.

    :param known_to_work: as for `open_backend`.
    """

    def __init__(self, url: str, *, known_to_work: bool = False) -> None:
        self._url = url
        self._store: Callable[[], Backend] = cache(lambda: open_backend(url, known_to_work=known_to_work))

    @property
    def location(self) -> str:
        return self._url.partition("?")[0]

    def put(self, name: str, data: Bytes) -> None:
        self._store().put(name, data)

    def put_if_absent(self, name: str, data: Bytes) -> bool:
        return self._store().put_if_absent(name, data)

    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> Bytes:
        return self._store().get_range(name, offset, length)

    def list(self, prefix: str) -> Iterator[StoredObject]:
        return self._store().list(prefix)

    def head(self, name: str) -> int | None:
        return self._store().head(name)

    def delete(self, name: str) -> None:
        self._store().delete(name)

    def check_writable(self) -> None:
        self._store().check_writable()

    def with_cancellation(self, stopped: Callable[[], bool]) -> Self:
        view = copy(self)
        view._store = cache(lambda: self._store().with_cancellation(stopped))
        return view
