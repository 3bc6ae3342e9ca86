"""The trash entry: a checksummed JSON object that lists what to delete later (`catalog/trash.py`)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Annotated

from cw_snapshot._system.json_types import Count, NotRequired, TypedDict, checked
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.documents import encode_with_checksum, parse_object, verify_checksum
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.errors import (
    ForeignObjectError,
    IntegrityError,
    TrashDamagedError,
    UnsupportedFormatError,
)
from cw_snapshot.storage.pages import Bytes

SCHEMA = "cw-snapshot/trash/1"
MAX_TRASH_SIZE = 32 << 20
"""Largest trash entry that a reader accepts, in bytes."""


@dataclass(frozen=True)
class TrashEntry:
    """The packs and manifests that one prune has marked for deletion."""

    name: str
    marked: float
    """When a prune wrote this list of objects to delete later, by the store's clock."""
    grace: float
    """Seconds for which the objects that this entry marks for deletion are still kept, counted from when it
    was written.
    """
    packs: frozenset[str] = frozenset()
    manifests: frozenset[str] = frozenset()
    """The digests of the manifests that are marked for deletion."""
    damage: IntegrityError | None = None
    """The error, if this list of objects to delete can't be read. Every pack must then be assumed to be
    marked for deletion.
    """
    retired: frozenset[str] = frozenset()
    """The digests of packs of which snapshots need little. Only advice: a take may still rely on them."""

    @property
    def deletable_at(self) -> float:
        """The earliest time at which the objects in this entry may be deleted, by the store's clock."""
        return self.marked + self.grace


_Digests = list[Annotated[str, layout.is_digest]]


class _TrashJson(TypedDict):
    schema: str
    repository: str
    grace_ms: Count
    packs: _Digests
    manifests: _Digests
    retired: NotRequired[_Digests]


def encode_trash(
    name: str,
    cipher: RepositoryCipher,
    grace: timedelta,
    packs: list[str],
    manifests: list[str],
    retired: Sequence[str],
) -> Bytes:
    """Return the bytes of the trash entry `name`."""
    document = _TrashJson(
        schema=SCHEMA,
        repository=cipher.repository_id,
        grace_ms=int(grace.total_seconds() * 1000),
        packs=packs,
        manifests=manifests,
    )
    if retired:
        document["retired"] = list(retired)
    return cipher.encrypt(encode_with_checksum(document), name)


def decode_trash(data: Bytes, name: str, modified: float, cipher: RepositoryCipher) -> TrashEntry:
    """Parse the trash entry `name`, a list of objects that are marked for deletion. `modified` is its time in
    the store's listing.

    :raises TrashDamagedError: it is not a trash entry, whatever the bytes.
    :raises ForeignObjectError: it was written for another repository.
    """
    try:
        data = bytes(cipher.decrypt(data, name))
        document = parse_object(data)
        schema = checked(document.get("schema"), str, "its schema")
        if schema != SCHEMA:
            raise UnsupportedFormatError(name=name, found=schema[:80], supported=SCHEMA)
        verify_checksum(document, data)
        repository_id = checked(document.get("repository"), str, "its repository")
        if repository_id != cipher.repository_id:
            raise ForeignObjectError(name=name, found=repository_id[:80], expected=cipher.repository_id)
        fields = checked(document, _TrashJson, "the entry")
        return TrashEntry(
            name=name,
            marked=modified,
            grace=fields["grace_ms"] / 1000,
            packs=frozenset(fields["packs"]),
            manifests=frozenset(fields["manifests"]),
            retired=frozenset(fields.get("retired", ())),
        )
    except ValueError as error:
        raise TrashDamagedError(name=name, what=str(error)) from error
