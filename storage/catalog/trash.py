"""What prunes have condemned, and how long it stays available.

A prune does not delete unneeded data at once. It writes a *trash entry* that names it, and a later prune
deletes it when the entry's grace is over and no snapshot needs it. Takes that begin after the entry was
written do not rely on what it names; those that began earlier commit before the grace is over, or check again
(:mod:`~cw_snapshot.storage.write.safe_commit`).

    trash/<32 hex digits>   one sealed JSON object: grace, packs, manifests
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.documents import JsonFields, encode_with_checksum, parse_object, verify_checksum
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.errors import (
    ForeignObjectError,
    IntegrityError,
    ObjectMissingError,
    StoreError,
    StoreFullError,
    StoreNotPermittedError,
    TrashDamagedError,
    UnsupportedFormatError,
)
from cw_snapshot.storage.pages import Bytes

SCHEMA = "cw-snapshot/trash/1"
MAX_TRASH_SIZE = 32 << 20
"""Largest trash entry that a reader accepts, in bytes."""
MAX_NAMES = 100_000
"""Objects that one entry names; more need several."""
FEW_NAMES = 32
"""Objects that an entry of less than 4 KiB names."""

SHORTEST_GRACE = timedelta(hours=1)
"""Minimum time between condemning and deleting, unless nobody else uses the repository. Writers rely on this
without knowing the grace of any prune."""


def boot_clock() -> float:
    """Seconds since boot, including suspend."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def trusted_seconds() -> float:
    """How long a read of the trash stays valid. The rest of the shortest grace allows for clocks with
    one-second resolution and for responses in flight."""
    return SHORTEST_GRACE.total_seconds() * 3 / 4


def store_clock(backend: Backend) -> float:
    """The store's current time, taken from a probe object.

    :raises StoreFullError: there is no room for it, and the store has no other clock.
    """
    name = f"{layout.PROBES}{secrets.token_hex(8)}"
    try:
        backend.put(name, b"1")
    except StoreFullError:
        if (now := backend.clock()) is None:
            raise
        return now
    try:
        for found in backend.list(layout.PROBES):
            if found.name == name:
                return found.modified
    finally:
        with suppress(StoreNotPermittedError):
            backend.delete(name)
    raise StoreError(store=backend.location, what="it does not list what was stored a moment ago")


def may_delete(backend: Backend) -> bool:
    """Whether our keys may delete at all: those of an append-only repository may not."""
    name = f"{layout.PROBES}{secrets.token_hex(8)}"
    backend.put(name, b"1")
    try:
        backend.delete(name)
    except StoreNotPermittedError:
        return False
    return True


@dataclass(frozen=True)
class TrashEntry:
    """What one prune has condemned."""

    name: str
    condemned: float
    """When, by the store's clock."""
    grace: float
    """Seconds after that during which none of it is deleted."""
    packs: frozenset[str] = frozenset()
    manifests: frozenset[str] = frozenset()
    """Digests."""
    damage: IntegrityError | None = None
    """Why the entry is unreadable. It may then name anything."""

    @property
    def deletable_at(self) -> float:
        """The earliest time for deletion, by the store's clock."""
        return self.condemned + self.grace


def read_trash(backend: Backend, sealer: RepositoryCipher, known: Collection[str] = ()) -> list[TrashEntry]:
    """All entries but those whose names are `known`.

    An unreadable entry is listed with its `damage`. It must not block takes or restores. It deletes nothing,
    because no prune can read it either.
    """
    entries = []
    for found in backend.list(layout.TRASH):
        if found.name in known:
            continue
        with suppress(ObjectMissingError):  # a prune has just finished it
            try:
                data = layout.read_whole(backend, found.name, limit=MAX_TRASH_SIZE, damaged=TrashDamagedError)
                entries.append(decode_trash(data, found.name, found.modified, sealer))
            except ObjectMissingError:
                raise
            except IntegrityError as error:
                entries.append(TrashEntry(found.name, found.modified, math.inf, damage=error))
    return entries


def marked_among(entries: Iterable[TrashEntry], packs: Collection[str]) -> Collection[str]:
    """Those of `packs` that `entries` condemn."""
    entries = list(entries)
    if any(entry.damage for entry in entries):
        return packs
    return frozenset[str]().union(*(entry.packs for entry in entries))


def mark_for_deletion(
    backend: Backend,
    sealer: RepositoryCipher,
    grace: timedelta,
    packs: Sequence[str],
    manifests: Sequence[str],
) -> int:
    """Write entries that name these digests, packs first, and return how many were named. A nearly full store
    gets only a few; deleting those makes room for more.

    :raises StoreFullError: not even that fits.
    """
    names = [("packs", digest) for digest in packs] + [("manifests", digest) for digest in manifests]

    def write(part: Sequence[tuple[str, str]]) -> None:
        document = {
            "schema": SCHEMA,
            "repository": sealer.repository_id,
            "grace_ms": int(grace.total_seconds() * 1000),
            "packs": [digest for kind, digest in part if kind == "packs"],
            "manifests": [digest for kind, digest in part if kind == "manifests"],
        }
        name = f"{layout.TRASH}{secrets.token_hex(16)}"
        backend.put(name, sealer.encrypt(encode_with_checksum(document), name))

    for at in range(0, len(names), MAX_NAMES):
        try:
            write(names[at : at + MAX_NAMES])
        except StoreFullError:
            write(names[at : at + FEW_NAMES])
            return at + FEW_NAMES
    return len(names)


def decode_trash(data: Bytes, name: str, modified: float, sealer: RepositoryCipher) -> TrashEntry:
    """Parse the trash entry `name`, which the store lists with the time `modified`.

    :raises TrashDamagedError: it is not a trash entry, whatever the bytes.
    :raises ForeignObjectError: it was written for another repository.
    """
    try:
        data = bytes(sealer.decrypt(data, name))
        document = parse_object(data)
        fields = JsonFields(document)
        schema = fields.text("schema")
        if schema != SCHEMA:
            raise UnsupportedFormatError(name=name, found=schema[:80], supported=SCHEMA)
        verify_checksum(document, data)
        owner = fields.text("repository")
        if owner != sealer.repository_id:
            raise ForeignObjectError(name=name, found=owner[:80], expected=sealer.repository_id)
        return TrashEntry(
            name=name,
            condemned=modified,
            grace=fields.number("grace_ms") / 1000,
            packs=_digests(fields, "packs"),
            manifests=_digests(fields, "manifests"),
        )
    except ValueError as error:
        raise TrashDamagedError(name=name, what=str(error)) from error


def _digests(fields: JsonFields, key: str) -> frozenset[str]:
    found = fields.sequence(key)
    if not all(isinstance(digest, str) and layout.is_digest(digest) for digest in found):
        raise ValueError(f'"{key}" names invalid objects')
    return frozenset(found)
