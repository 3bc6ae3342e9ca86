"""Reads the documents of a store as dataclasses."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeVar

import msgspec

from cw_snapshot.coordinator.host.trusted_paths import warn_once
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.records.store.interface import ClusterStore

_T = TypeVar("_T")


def parse_as(key: str, document: object, form: type[_T]) -> _T:
    """Convert a document to the dataclass `form`, or raise StateDamagedError if it does not fit."""
    try:
        return msgspec.convert(document, form)
    except (msgspec.ValidationError, UnicodeError) as error:  # JSON may hold a lone surrogate
        raise StateDamagedError(path=key, why=str(error)) from error


def get_as(store: ClusterStore, key: str, form: type[_T]) -> _T | None:
    stored = store.get(key)
    return parse_as(key, stored.document, form) if stored else None


def list_as(store: ClusterStore, folder: str, form: type[_T]) -> dict[str, _T]:
    """Return a folder's documents by their keys."""
    return dict(scan_as(store, folder, form))


def scan_as(store: ClusterStore, folder: str, form: type[_T]) -> Iterator[tuple[str, _T]]:
    """Yield a folder's keys and documents, as `ClusterStore.scan` does."""
    for key, stored in store.scan(folder):
        try:
            yield key, parse_as(key, stored.document, form)
        except StateDamagedError as error:  # one damaged document must not hide the others
            warn_once(error.message)
