"""The trash: packs and manifests that are marked for deletion, and how long they stay available.

A prune does not delete unneeded data at once. It writes a *trash entry* that names the data, and a later
prune deletes it when the entry's grace period is over and no snapshot needs it. Takes that begin after the
entry was written do not rely on what it names; those that began earlier commit within the grace period, or
check again (`write/safe_commit.py`).

There are three kinds of entries:

- Most entries *mark* packs and manifests for deletion, and state the grace period.
- Some list *retired* packs, of which snapshots need little. These stay, but takes should not reuse them.
- A *hurry note* names nothing. It warns takes that a prune has skipped the grace period (`note_hurry`).

A *large* repository is pruned one folder of packs at a time. Its entries are in folders too, so that a take
reads only those that concern its own packs:

    trash/              all entries of an ordinary repository, and of older releases; everybody reads these.
                        In the code, this is the folder "".
    trash/<00 to ff>/   entries for the packs of that folder
    trash/manifests/    entries for manifests
    trash/hurried/      hurry notes
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import Backend, StoredObject
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.errors import (
    IntegrityError,
    ObjectMissingError,
    ObjectUnreadableError,
    StoreError,
    StoreFullError,
    StoreNotPermittedError,
    TrashDamagedError,
)
from cw_snapshot.storage.format.trash_entry import MAX_TRASH_SIZE, decode_trash, encode_trash
from cw_snapshot.storage.format.trash_entry import TrashEntry as TrashEntry

MAX_NAMES = 100_000
"""The most objects that one trash entry names. More objects need several entries."""
FEW_NAMES = 32
"""The most objects that an entry names when the store is nearly full. The entry then stays below 4 KiB."""
MANIFEST_FOLDER = "manifests"
"""The folder of a large repository's trash in which manifests are marked."""

HURRY_FOLDER = "hurried"
"""The folder of a large repository's trash that holds the hurry notes."""

SHORTEST_GRACE = timedelta(hours=1)
"""The shortest time that a prune may wait between marking an object for deletion and deleting it, unless
nobody else uses the repository. A take can't know how long a given prune waits, so it counts on the chunks
that it reuses to exist for only this long.
"""


def boot_clock() -> float:
    """Return the seconds since boot, including time in suspend."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def trusted_seconds() -> float:
    """Return for how many seconds a pack is sure to exist after we saw that it was not marked for deletion.

    A prune waits at least `SHORTEST_GRACE` between marking a pack and deleting it, and this is three quarters
    of that time. The last quarter allows for clocks with one-second resolution and for responses in flight.
    """
    return SHORTEST_GRACE.total_seconds() * 3 / 4


class Stopwatch:
    """Says whether so much time has passed that a prune may have deleted data which no commit names."""

    def __init__(self) -> None:
        self._start_times = self._clocks()

    @property
    def late(self) -> bool:
        clocks = zip(self._clocks(), self._start_times, strict=True)
        return any(abs(now - start) > trusted_seconds() for now, start in clocks)

    @staticmethod
    def _clocks() -> tuple[float, float]:
        # In a job that was restored, only the wall clock has counted the time in between.
        return boot_clock(), time.time()


def store_clock(backend: Backend) -> float:
    """Return the current time by the store's clock: write a small temporary object, and read its modification
    time.

    :raises StoreFullError: there is no room for that object, and the store's clock can't be read in another
        way.
    """
    name = f"{layout.PROBES}{secrets.token_hex(8)}"
    try:
        backend.put(name, b"1")
    except StoreFullError:
        now = backend.clock()
        if now is None:
            raise
        return now
    try:
        for probe in backend.list(layout.PROBES):
            if probe.name == name:
                return probe.modified
    finally:
        with suppress(StoreNotPermittedError):
            backend.delete(name)
    raise StoreError(store=backend.location, what="its listing lacks an object that was stored a moment ago")


def may_delete(backend: Backend) -> bool:
    """Return whether our credentials may delete objects. Those for an append-only repository may not."""
    name = f"{layout.PROBES}{secrets.token_hex(8)}"
    backend.put(name, b"1")
    try:
        backend.delete(name)
    except StoreNotPermittedError:
        return False
    return True


def read_trash(
    backend: Backend,
    cipher: RepositoryCipher,
    known: Collection[str] = (),
    *,
    folders: Collection[str] | None = None,
) -> list[TrashEntry]:
    """Read all trash entries (the lists of objects that prunes have marked for deletion), except those whose
    names are in `known`.

    An unreadable entry is returned with its error in the field `damage`, not raised, because it must not
    block takes or restores. Such an entry causes no deletion, since no prune can read it either.

    :param folders: read only the entries in these folders, and those in no folder.
    """
    listed = [stored for stored in backend.list(layout.TRASH) if stored.name not in known]
    if folders is not None:
        listed = [stored for stored in listed if layout.folder_in(stored.name) in ("", *folders)]
    return _read_entries(backend, cipher, listed)


def _read_entries(
    backend: Backend, cipher: RepositoryCipher, listed: Iterable[StoredObject]
) -> list[TrashEntry]:
    entries = []
    for stored in listed:
        try:
            data = layout.read_whole(backend, stored.name, limit=MAX_TRASH_SIZE, damaged=TrashDamagedError)
            entries.append(decode_trash(data, stored.name, stored.modified, cipher))
        except ObjectMissingError:
            continue  # a prune has just carried the entry out, and deleted it
        except IntegrityError as error:
            entries.append(TrashEntry(stored.name, stored.modified, math.inf, damage=error))
    return entries


class MarkedPacks:
    """The digests of the packs that were marked for deletion when this object was made. A folder's entries
    are read when the first of its packs is asked for. Thread-safe.

    A prune deletes packs before their entry. So ask here first, and then whether the pack exists.

    :param counts: chooses the entries that count. If such an entry is unreadable, it may name any pack of
        its folder, and all these count as marked.
    """

    def __init__(
        self,
        backend: Backend,
        cipher: RepositoryCipher,
        counts: Callable[[TrashEntry], bool] = lambda _: True,
    ) -> None:
        self._backend = backend
        self._cipher = cipher
        self._counts = counts
        self._listed: dict[str, list[StoredObject]] = {}
        for stored in backend.list(layout.TRASH):
            self._listed.setdefault(layout.folder_in(stored.name), []).append(stored)
        self._read: dict[str, list[TrashEntry]] = {}
        self._entries_in("")  # the entries in no folder concern every pack, and are read at once

    def __contains__(self, digest: object) -> bool:
        return any(entry.damage or digest in entry.packs for entry in self._entries_about(str(digest)))

    def is_retired(self, digest: str) -> bool:
        return any(digest in entry.retired for entry in self._entries_about(digest))

    def has_manifest(self, digest: str) -> bool:
        """Return whether a readable entry marks this manifest for deletion."""
        entries = [*self._entries_in(""), *self._entries_in(MANIFEST_FOLDER)]
        return any(digest in entry.manifests for entry in entries)

    def require_marks_of_manifests(self) -> None:
        """Check that `has_manifest` has seen every entry that can mark manifests.

        :raises ObjectUnreadableError: an entry could not be read, and it may mark any manifest.
        """
        for entry in (*self._entries_in(""), *self._entries_in(MANIFEST_FOLDER)):
            if isinstance(entry.damage, ObjectUnreadableError):
                raise entry.damage

    def was_hurried(self) -> bool:
        """Return whether a prune within the last hour has deleted packs without the usual grace period. Such
        a prune of one folder deletes no manifest, so a take can't tell the loss from its manifests.
        """
        times = [entry.modified for entry in self._listed.get(HURRY_FOLDER, ())]
        return bool(times) and store_clock(self._backend) - max(times) < SHORTEST_GRACE.total_seconds()

    def _entries_about(self, pack: str) -> list[TrashEntry]:
        return [*self._entries_in(""), *self._entries_in(layout.folder_of_pack(pack))]

    def _entries_in(self, folder: str) -> list[TrashEntry]:
        if folder not in self._read:
            entries = _read_entries(self._backend, self._cipher, self._listed.get(folder, ()))
            self._read[folder] = list(filter(self._counts, entries))
        return self._read[folder]


def marked_among(entries: Iterable[TrashEntry], packs: Collection[str]) -> Collection[str]:
    """Return the digests of the packs that the trash `entries` mark for deletion. If an entry is unreadable,
    it might name any pack, so return all of `packs`.
    """
    entries = list(entries)
    if any(entry.damage for entry in entries):
        return packs
    return named_packs(entries)


def named_packs(entries: Iterable[TrashEntry]) -> frozenset[str]:
    """Return the digests of the packs that the readable ones of the trash `entries` mark for deletion."""
    return frozenset[str]().union(*(entry.packs for entry in entries))


def retired_packs(entries: Iterable[TrashEntry]) -> frozenset[str]:
    """Return the digests of the packs that are retired."""
    return frozenset[str]().union(*(entry.retired for entry in entries))


def retire(
    backend: Backend, cipher: RepositoryCipher, grace: timedelta, packs: Sequence[str], *, large: bool = False
) -> None:
    """Advise takes not to reuse these packs, so that they can go with the snapshots that need them now.

    :param grace: matters only to older releases. They don't know retired packs, take the entry for an empty
        one, and delete it after this time.
    :param large: whether the repository is large, and so has its entries in folders.
    """
    for folder, names in _batches(packs, (), large=large):
        _write_entry(backend, cipher, grace, folder, [], retired=[digest for _, digest in names])


_Name = tuple[str, str]
"""An object to mark: the list of an entry that it belongs into (`packs` or `manifests`), and its digest."""


def _batches(
    packs: Sequence[str], manifests: Sequence[str], *, large: bool
) -> Iterator[tuple[str, list[_Name]]]:
    """Divide packs and manifests among trash entries. Yield each entry's folder, and what it names."""
    folders: dict[str, list[_Name]] = {}
    for digest in packs:
        folder = layout.folder_of_pack(digest) if large else ""
        folders.setdefault(folder, []).append(("packs", digest))
    for digest in manifests:
        folder = MANIFEST_FOLDER if large else ""
        folders.setdefault(folder, []).append(("manifests", digest))
    for folder, names in folders.items():
        for start in range(0, len(names), MAX_NAMES):
            yield folder, names[start : start + MAX_NAMES]


def _write_entry(
    backend: Backend,
    cipher: RepositoryCipher,
    grace: timedelta,
    folder: str,
    names: Sequence[_Name],
    retired: Sequence[str] = (),
) -> str:
    packs = [digest for kind, digest in names if kind == "packs"]
    manifests = [digest for kind, digest in names if kind == "manifests"]
    name = layout.in_folder(layout.TRASH, folder) + secrets.token_hex(16)
    backend.put(name, encode_trash(name, cipher, grace, packs, manifests, retired))
    return name


def note_hurry(backend: Backend, cipher: RepositoryCipher) -> None:
    """Record that a prune skips the grace period. Takes that commit within the hour then check each chunk."""
    with suppress(StoreFullError):  # no take can commit to a full store either
        _write_entry(backend, cipher, SHORTEST_GRACE, HURRY_FOLDER, [])


def mark_for_immediate_deletion(
    backend: Backend,
    cipher: RepositoryCipher,
    packs: Sequence[str],
    manifests: Sequence[str],
    *,
    large: bool = False,
) -> list[str]:
    """Mark objects without a grace period, for a caller that deletes them itself. Return the names of the
    trash entries. If that caller dies, a prune deletes the objects after its own grace period.

    :param large: as for `retire`.
    """
    batches = _batches(packs, manifests, large=large)
    return [_write_entry(backend, cipher, timedelta(), folder, names) for folder, names in batches]


def mark_for_deletion(
    backend: Backend,
    cipher: RepositoryCipher,
    grace: timedelta,
    packs: Sequence[str],
    manifests: Sequence[str],
    *,
    large: bool = False,
) -> int:
    """Mark these packs and then these manifests for deletion by a later prune, by writing lists of them
    (trash entries) to the store. Return how many objects were marked.

    If the store is nearly full, only a few are marked; deleting those makes room for more.

    :param large: as for `retire`.
    :raises StoreFullError: not even a short list fits.
    """
    marked_count = 0
    for folder, names in _batches(packs, manifests, large=large):
        try:
            _write_entry(backend, cipher, grace, folder, names)
        except StoreFullError:
            few_names = names[:FEW_NAMES]
            _write_entry(backend, cipher, grace, folder, few_names)
            return marked_count + len(few_names)
        marked_count += len(names)
    return marked_count
