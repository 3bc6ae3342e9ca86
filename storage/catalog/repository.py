"""The `Repository`: creating and opening one, listing, finding and committing snapshots, and loading the
index.
"""

from __future__ import annotations

import copy
import math
import secrets
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import REQUEST_THREADS, Backend, StoredObject
from cw_snapshot.storage.backends.layout import pack_name
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.order import in_order, placeholder_commit
from cw_snapshot.storage.catalog.owners import LATEST, owner_of_commit, parse_latest
from cw_snapshot.storage.catalog.trash import TrashEntry, boot_clock, marked_among, read_trash
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.encryption.keyring import Keyring, UnlockedKey
from cw_snapshot.storage.encryption.keys import Argon2Cost, Secret, WrappingSecret
from cw_snapshot.storage.errors import (
    BadIdentityError,
    CommitDamagedError,
    ConfigDamagedError,
    IndexDamagedError,
    IntegrityError,
    NameTakenError,
    NotEncryptedError,
    ObjectMissingError,
    PackDamagedError,
    RepositoryExistsError,
    RepositoryNotFoundError,
    SeveralOwnersError,
    SnapshotAmbiguousError,
    SnapshotNotFoundError,
    StoreNotPermittedError,
    UnsupportedFormatError,
)
from cw_snapshot.storage.format.chunker import ChunkerParams
from cw_snapshot.storage.format.commit import (
    MAX_COMMIT_SIZE,
    Commit,
    NodeManifest,
    SnapshotRef,
    check_identity,
    decode_commit,
    encode_commit,
    is_snapshot_id,
    new_snapshot_id,
)
from cw_snapshot.storage.format.config import RepositoryConfig, decode_config, encode_config, new_config
from cw_snapshot.storage.format.index import (
    MAX_INDEX_SIZE,
    ChunkIndex,
    IndexedPack,
    decode_index,
    encode_fence,
    encode_index,
)
from cw_snapshot.storage.format.packs import read_footer
from cw_snapshot.storage.pages import Bytes

_MAX_CONFIG_SIZE = 1 << 20
_ID_TRIES = 8
_LISTING_TRIES = 8
INDEX_BATCH = 8 << 20
MAX_PREDECESSORS = 256
"""The most earlier snapshots of its job that a commit lists. That list orders snapshots without trusting
clocks.
"""

OnDamage = Callable[[IntegrityError], None]


class Repository:
    """An open repository. It holds no state but its config, and so is thread-safe."""

    def __init__(self, backend: Backend, config: RepositoryConfig, opened_by: str | None = None) -> None:
        self.backend = backend
        self.config = config
        self.opened_by = opened_by
        """The id of the stored key that the user's passphrase or key file unlocked. None if the repository is
        not encrypted, or was opened with its master key directly.
        """
        self.cipher = RepositoryCipher(config.repository_id, config.master)
        """Encrypts and decrypts the repository's objects; changes nothing if the repository is not
        encrypted.
        """
        self.warn: OnDamage = lambda _: None
        """Called with the error of each damaged object that does not stop the operation."""
        self.deleting: Callable[[SnapshotRef], AbstractContextManager[dict[str, Any]]]
        self.deleting = lambda _: nullcontext({})
        """A hook through which the deletion of snapshots enters the audit trail. Each deletion runs inside
        `with deleting(snapshot) as record:`. `record` is the audit entry, a dict, in which the deleting code
        may set `outcome`.
        """
        self.folders: frozenset[str] | None = None
        """The only folders whose packs and index objects are listed; None for all. See `in_folders`."""

    @classmethod
    def init(
        cls,
        backend: Backend,
        *,
        chunker: ChunkerParams | None = None,
        keys: Sequence[WrappingSecret] = (),
        effort: Argon2Cost | None = None,
        large: bool = False,
    ) -> Repository:
        """Create a repository in an empty store, with a new random id and a random key for hashing chunks.

        :param keys: the passphrases or key files, each of which will open the repository. If there are none,
            the repository is not encrypted.
        :param effort: the cost of hashing a passphrase.
        :param large: see `RepositoryConfig.large`.
        :raises RepositoryExistsError: the store already holds a repository, or the packs of one that lost its
            config.
        """
        if backend.head(layout.CONFIG) is not None:
            raise RepositoryExistsError(store=backend.location, what="it has a config")
        for prefix in (layout.PACKS, layout.SNAPSHOTS):
            for found in backend.list(prefix):
                raise RepositoryExistsError(
                    store=backend.location, what=f"the object `config` is missing, but {found.name} exists"
                )
        backend.check_writable()
        conditional = supports_conditional_writes(backend)
        config = new_config(chunker, conditional_writes=conditional, encrypt=bool(keys), large=large)
        if config.master is not None:
            keyring = Keyring(backend, config.repository_id)
            for secret in keys:  # before the config: with it the repository exists
                keyring.add(config.master, secret, effort=effort)
        data = encode_config(config)
        if not backend.put_if_absent(layout.CONFIG, data):
            raise RepositoryExistsError(store=backend.location, what="it was created a moment ago")
        backend.put(layout.SPARE + layout.CONFIG, data)
        repository = cls(backend, config)
        if large:
            repository.put_fence()
        return repository

    @classmethod
    def open(cls, where: str | Path | Backend, keys: Sequence[Secret] = ()) -> Repository:
        """Open the repository at a URL or in a backend.

        :param keys: secrets, such as passphrases or key files. If the repository is encrypted, one must open
            it.
        :raises RepositoryNotFoundError: there is no repository.
        :raises KeyNeededError, WrongKeyError: it is encrypted, and `keys` don't open it.
        :raises NotEncryptedError: it is not encrypted, although keys were given. Anyone who can write to the
            store could have replaced the repository, to receive the next snapshots in the clear.
        :raises UnsupportedFormatError: a newer cw-snapshot created it.
        :raises ConfigDamagedError: its config object is damaged.
        """
        backend = where if isinstance(where, Backend) else open_backend(where)
        data = cls.read_config(backend)
        opened = UnlockedKey(b"", None)

        def unlock(repository_id: str) -> bytes:
            nonlocal opened
            opened = Keyring(backend, repository_id).unlock(keys)
            return opened.master

        config = decode_config(data, layout.CONFIG, unlock)
        if keys and config.master is None:
            raise NotEncryptedError(store=backend.location)
        return cls(backend, config, opened.key_id)

    @staticmethod
    def read_config(backend: Backend) -> bytes:
        """Return the config object as it is stored.

        :raises RepositoryNotFoundError: there is no repository.
        """
        if backend.head(layout.CONFIG) is None:
            with suppress(ObjectMissingError):
                backend.get_range(layout.CONFIG)  # reports a missing bucket
            raise RepositoryNotFoundError(store=backend.location)
        return layout.read_whole(backend, layout.CONFIG, limit=_MAX_CONFIG_SIZE, damaged=ConfigDamagedError)

    # --- snapshots --------------------------------------------------------------------------

    def commit(
        self,
        *,
        job: str,
        incarnation: int,
        nodes: Iterable[NodeManifest],
        indexes: Iterable[str] = (),
        name: str | None = None,
        summary: Mapping[str, Any] | None = None,
        now: datetime | None = None,
    ) -> Commit:
        """Create the commit object: once this returns, the snapshot exists.

        Call it last, when every manifest, index and pack that it depends on is durable.

        :raises BadIdentityError: `job`, `name` or a node's name can't be used.
        """
        created = (now or datetime.now(timezone.utc)).astimezone(timezone.utc)
        nodes, indexes = tuple(nodes), tuple(indexes)
        before = self.predecessors(job)
        for _ in range(_ID_TRIES):
            commit = Commit(
                job=job,
                snapshot=new_snapshot_id(created),
                incarnation=incarnation,
                created=created,
                nodes=nodes,
                indexes=indexes,
                name=name,
                summary=summary or {},
                before=before,
            )
            if self.add_commit(commit):
                return commit
        raise InternalError(what="no free snapshot id was found")

    def predecessors(self, job: str) -> tuple[str, ...]:
        """Return the ids of the job's newest snapshots. Its next commit lists them (`Commit.before`), which
        orders snapshots without trusting clocks.
        """
        before = self.list_snapshots(job)
        if len(before) > MAX_PREDECESSORS:
            before = self.history(job)[-MAX_PREDECESSORS:]
        return tuple(ref.snapshot for ref in before)

    def add_commit(self, commit: Commit, *, probe: bool = True) -> bool:
        """Create the commit object of a snapshot that already has an id, such as one copied from another
        repository. Return False, and change nothing, if this repository already has a snapshot of that job
        and id.

        Call it last, when all of the snapshot's data is stored.

        :param probe: False not to test again whether the store honours conditional writes, which takes three
            requests. For a commit whose id is new and random.
        """
        return self._create(commit.ref.name, encode_commit(commit, self.cipher), probe)

    def list_snapshots(self, job: str | None = None) -> list[SnapshotRef]:
        """List all snapshots, or those of one job, sorted by job and id."""
        return sorted(self._list_commits(job))

    def _list_commits(self, job: str | None) -> dict[SnapshotRef, StoredObject]:
        prefix = layout.SNAPSHOTS
        if job is not None:
            check_identity("job id", job)
            prefix += f"{job}/"
        commits = {}
        for found in self.backend.list(prefix):
            parts = found.name.split("/")
            if len(parts) == 3 and is_snapshot_id(parts[2]):
                commits[SnapshotRef(job=parts[1], snapshot=parts[2])] = found
        return commits

    def history(self, job: str) -> list[SnapshotRef]:
        """List the snapshots under a job id, including damaged ones, in the order of their takes, regardless
        of clocks.
        """
        known, damaged = self._commits_of(job)
        return _ordered([*known, *damaged])

    def history_for(self, token: str) -> list[SnapshotRef]:
        """Return the snapshots of the job that `latest:JOB[@OWNER]` names, in the order of their takes. Those
        with a damaged commit are included, since their owner is unknown.

        :raises SeveralOwnersError: several owners have used the job id, and the token names none.
        """
        job, owner = parse_latest(token)
        known, damaged = self._commits_of(job)
        if owner is None and len(owners := sorted(set(map(owner_of_commit, known)))) > 1:
            raise SeveralOwnersError(job=job, owners=", ".join(owners), example=owners[-1])
        own = [commit for commit in known if owner in (None, owner_of_commit(commit))]
        return _ordered([*own, *damaged]) if own or not known else []

    def _commits_of(self, job: str) -> tuple[list[Commit], list[Commit]]:
        """Return the commits of all snapshots with this job id: the readable ones, and for each damaged one a
        substitute that lets its snapshot be ordered among the others.
        """
        refs = self.list_snapshots(job)
        found = self._read_each(refs)
        known = [commit for commit in found if isinstance(commit, Commit)]
        damaged = [
            placeholder_commit(ref, known)
            for ref, what in zip(refs, found, strict=True)
            if isinstance(what, IntegrityError)
        ]
        return known, damaged

    def read_commit(self, ref: SnapshotRef) -> Commit:
        """Read and verify the commit of `ref`.

        :raises SnapshotNotFoundError: the snapshot does not exist.
        :raises CommitDamagedError: the commit is damaged.
        """
        try:
            data = layout.read_whole(
                self.backend, ref.name, limit=MAX_COMMIT_SIZE, damaged=CommitDamagedError
            )
        except ObjectMissingError as error:
            raise SnapshotNotFoundError(token=f"{ref.job}/{ref.snapshot}") from error
        return decode_commit(data, ref, self.cipher)

    def read_commits(self, refs: Iterable[SnapshotRef]) -> tuple[list[Commit], list[IntegrityError]]:
        """Return the commits of `refs` that still exist, in order, and the errors of damaged ones."""
        found = self._read_each(refs)
        commits = [commit for commit in found if isinstance(commit, Commit)]
        return commits, [error for error in found if isinstance(error, IntegrityError)]

    def _read_each(self, refs: Iterable[SnapshotRef]) -> list[Commit | IntegrityError | None]:
        """Read commits in parallel. Return for each ref its commit, its error, or None if it was deleted."""

        def read(ref: SnapshotRef) -> Commit | IntegrityError | None:
            try:
                return self.read_commit(ref)
            except SnapshotNotFoundError:
                return None
            except IntegrityError as error:
                return error

        with ThreadPoolExecutor(REQUEST_THREADS) as pool:
            return list(pool.map(read, refs))

    def find(self, token: str, *, by_job: bool = True) -> SnapshotRef:
        """Return the snapshot that `token` names: an id, a name, an id prefix, `[latest:]JOB[@OWNER]`, or
        `NAME:LABEL` for a checkpoint or a version of weights.

        A whole id or name wins over a prefix of another id, and all three win over a job's name. A job stands
        for its latest snapshot: the newest that is not marked as bad; if all are, the newest. A label
        stands for the newest entry that has it.

        :param by_job: False for a caller that deletes, and so must not guess. A job is then accepted only
            with `latest:`, and a label only if it is unique.
        :raises SnapshotNotFoundError: it names none.
        :raises SnapshotAmbiguousError: it names several; they are in the evidence.
        :raises SeveralOwnersError: as :meth:`history_for`.
        """
        if token.startswith(LATEST):
            return self._latest(token)
        if ":" in token:  # no id, name or job has a colon
            return self._labelled(token, newest=by_job)
        refs = self.list_snapshots()
        damaged: list[IntegrityError] = []
        found = [ref for ref in refs if ref.snapshot == token]
        if not found:
            commits, damaged = self.read_commits(refs)
            found = [commit.ref for commit in commits if commit.name == token]
        if not found and token:
            found = [ref for ref in refs if ref.snapshot.startswith(token)]
        if not found and by_job and any(ref.job == token.partition("@")[0] for ref in refs):
            return self._latest(LATEST + token)
        if not found:
            raise SnapshotNotFoundError(token=token, evidence=[error.message for error in damaged])
        if len(found) > 1:
            candidates = [f"{ref.job}/{ref.snapshot}" for ref in found]
            raise SnapshotAmbiguousError(token=token, count=len(found), evidence=candidates)
        return found[0]

    def check_name_free(self, name: str) -> None:
        """Raise :class:`NameTakenError` unless a new snapshot can have this name."""
        if name == "latest" or is_snapshot_id(name):
            raise NameTakenError(name=name, why="`latest` and snapshot ids are reserved")
        for commit in self.read_commits(self.list_snapshots())[0]:
            if commit.name == name:
                raise NameTakenError(name=name, why=f"{commit.job}/{commit.snapshot} has that name")

    def delete_snapshot(self, ref: SnapshotRef) -> None:
        """Delete the commit object: the snapshot no longer exists. Its chunks stay until a prune.

        :raises SnapshotNotFoundError: there is none.
        """
        if self.backend.head(ref.name) is None:
            raise SnapshotNotFoundError(token=f"{ref.job}/{ref.snapshot}")
        with self.deleting(ref):
            self.backend.delete(ref.name)
        self.backend.delete(layout.mark_name(ref.job, ref.snapshot))

    def _latest(self, token: str) -> SnapshotRef:
        refs = self.history_for(token)
        if not refs:
            raise SnapshotNotFoundError(token=token)
        bad = {found.name for found in self.backend.list(f"{layout.BAD}{refs[0].job}/")}
        return ([ref for ref in refs if layout.mark_name(ref.job, ref.snapshot) not in bad] or refs)[-1]

    def _labelled(self, token: str, *, newest: bool) -> SnapshotRef:
        """Return the entry that `NAME:LABEL` names. Such entries' ids ascend, whatever the clocks say."""
        name, _, label = token.partition(":")
        try:
            refs = self.list_snapshots(name)
        except BadIdentityError:
            refs = []
        read = dict(zip(refs, self._read_each(refs), strict=True))
        found = [
            r for r, one in read.items() if isinstance(one, Commit) and one.summary.get("label") == label
        ]
        damaged = {ref: one for ref, one in read.items() if isinstance(one, IntegrityError)}
        if not found:
            raise SnapshotNotFoundError(token=token, evidence=[error.message for error in damaged.values()])
        # A damaged commit may have the label too. Once it is marked as bad, nobody means it.
        for ref, error in damaged.items():
            could_be_meant = ref > found[-1] or not newest
            if could_be_meant and self.backend.head(layout.mark_name(ref.job, ref.snapshot)) is None:
                raise error
        if len(found) > 1 and not newest:
            candidates = [f"{ref.job}/{ref.snapshot}" for ref in found]
            raise SnapshotAmbiguousError(token=token, count=len(found), evidence=candidates)
        return found[-1]

    def _create(self, name: str, data: Bytes, probe: bool) -> bool:
        # The store may have changed since the repository was created.
        if self.config.conditional_writes and (not probe or supports_conditional_writes(self.backend)):
            return self.backend.put_if_absent(name, data)
        # The store can't arbitrate. The id is random, and only one coordinator commits for a job.
        if self.backend.head(name) is not None:
            return False
        self.backend.put(name, data)
        return True

    # --- index ------------------------------------------------------------------------------

    def in_folders(self, folders: Collection[str] | None) -> Repository:
        """Return a view of a large repository that lists only the packs and index objects of some folders.
        Without `folders`, or if the repository is not large, return the repository itself.
        """
        if folders is None or not self.config.large:
            return self
        view = copy.copy(self)
        view.folders = frozenset(folders)
        return view

    def lists_pack(self, digest: str) -> bool:
        """Return whether the pack with this digest belongs to one of `folders`."""
        return self.folders is None or layout.folder_of_pack(digest) in self.folders

    def list_objects(self, prefix: str) -> Iterator[StoredObject]:
        """List the packs or the index objects of `folders`.

        :param prefix: `layout.PACKS` or `layout.INDEXES`.
        """
        for folder in [""] if self.folders is None else sorted(self.folders):
            yield from self.backend.list(layout.in_folder(prefix, folder))

    def put_index(self, packs: Sequence[IndexedPack], *, unique: bool = False) -> list[str]:
        """Index these packs, and return the keys of the new index objects: one, or in a large repository one
        for each of the packs' folders.

        :param unique: as for `encode_index`.
        """
        by_folder: dict[str, list[IndexedPack]] = {}
        for pack in packs:
            folder = layout.folder_of_pack(pack.digest) if self.config.large else ""
            by_folder.setdefault(folder, []).append(pack)
        keys = []
        for folder, own in by_folder.items():
            data = encode_index(own, self.cipher, unique=unique)
            keys.append(layout.in_folder("", folder) + layout.content_digest(data))
            self.backend.put(layout.index_name(keys[-1]), data)
        return keys

    def put_fence(self) -> None:
        """Store the index object that keeps older releases from pruning a large repository. Their prune may
        keep a chunk's only copy in a folder that its tree does not name, where ours would delete the copy.
        """
        data = encode_fence(self.cipher)
        self.backend.put(layout.index_name(layout.content_digest(data)), data)

    def index_keys(self, digests: Collection[str], folders: Collection[str] | None) -> list[str]:
        """Return the keys of index objects that a commit names. Some may have been merged since.

        :param folders: those of the commit's trees.
        """
        if not self.config.large:
            return list(digests)
        return [key for key in self.in_folders(folders).list_indexes() if layout.digest_of(key) in digests]

    def read_index(self, key: str) -> list[IndexedPack]:
        """Read and verify one index object, which lists the chunks of some packs."""
        return self.read_pack_list(layout.index_name(key))

    def read_pack_list(self, name: str) -> list[IndexedPack]:
        """Read and verify an object in the format of an index: an index, a tree's locations, or a hint."""
        data = layout.read_verified(self.backend, name, limit=MAX_INDEX_SIZE, damaged=IndexDamagedError)
        return decode_index(data, name, self.cipher)

    def list_indexes(self) -> dict[str, int]:
        """Return the size in bytes of each index object, by its key (`layout.index_name`)."""
        return {
            found.name.removeprefix(layout.INDEXES): found.size
            for found in self.list_objects(layout.INDEXES)
            if layout.digest_of(found.name) is not None
        }

    def list_packs(self) -> dict[str, int]:
        """Return the size in bytes of every pack, by digest."""
        packs = {}
        for found in self.list_objects(layout.PACKS):
            digest = layout.digest_of(found.name)
            if digest is not None and found.name == layout.pack_name(digest):
                packs[digest] = found.size
        return packs

    def load_index(
        self, on_damage: OnDamage | None = None, trash: Iterable[TrashEntry] | None = None
    ) -> ChunkIndex:
        """Return a `ChunkIndex`, which says in which pack each chunk is, built from all stored index objects.

        It notes the packs that are missing, have the wrong size or are marked for deletion. A take does not
        reuse their chunks, but stores them again.

        If an index object is damaged, the packs that no other one lists are read instead: each ends with a
        list of its own chunks. Those chunks can be restored, but no take reuses them. `repo verify` reports
        the damage, and a prune refuses to run until it is repaired.

        :param on_damage: called with the error of each damaged index object, instead of `warn`.
        :param trash: the lists of objects marked for deletion to go by; if None, all are read from the store.
        :raises UnsupportedFormatError: a newer version wrote an index object, and there is no `on_damage`.
        """
        loaded = boot_clock()
        damage: list[IntegrityError] = []
        packs = self.read_indexes(damage.append)
        for error in damage:
            if on_damage is None and isinstance(error, UnsupportedFormatError):
                raise error
            (on_damage or self.warn)(error)
        # In this order: a prune deletes packs before their entry, so one that was marked is either
        # in an entry or not listed any more.
        if trash is None:
            trash = read_trash(self.backend, self.cipher, folders=self.folders)
        # Listed after the indexes were read: a pack is durable before an index names it.
        sizes = self.list_packs()
        marked = marked_among(trash, packs.keys())
        if damage:
            unindexed = {digest: size for digest, size in sizes.items() if digest not in packs}
            found, _ = self.read_footers(unindexed)
            packs.update((pack.digest, pack) for pack in found)
            # No index object that others can read names them, and perhaps none ever will.
            marked = {*marked, *unindexed}
        lost = {digest for digest, pack in packs.items() if sizes.get(digest) != pack.size}
        complete = self.folders is None and sizes.keys() <= packs.keys()
        return ChunkIndex(packs.values(), lost, marked, loaded, complete=complete)

    def read_indexes(
        self, on_damage: OnDamage, select: Callable[[list[IndexedPack]], list[IndexedPack]] = list
    ) -> dict[str, IndexedPack]:
        """Read all index objects, and return each pack that they describe, with its list of chunks, by
        digest.

        :param select: given the packs of one object, returns those to keep. Called by several threads.
        """
        batches = self.iter_indexes(on_damage, select, batch_bytes=math.inf)
        return {pack.digest: pack for batch in batches for pack in batch}

    def iter_indexes(
        self,
        on_damage: OnDamage,
        select: Callable[[list[IndexedPack]], list[IndexedPack]] = list,
        batch_bytes: float = INDEX_BATCH,
    ) -> Iterator[list[IndexedPack]]:
        """Yield the packs of all index objects: of one at a time, or of several that together have at most
        `batch_bytes`. A pack may be in several objects. Prunes and takes may replace index objects meanwhile,
        so the listing is repeated until none was missed.
        """

        def read(key: str) -> list[IndexedPack] | IntegrityError:
            try:
                return select(self.read_index(key))
            except IntegrityError as error:
                return error

        def read_all(keys: Sequence[str]) -> list[list[IndexedPack] | IntegrityError]:
            if len(keys) == 1:
                return [read(keys[0])]
            pool = ThreadPoolExecutor(REQUEST_THREADS)
            try:
                return list(pool.map(read, keys))
            finally:
                pool.shutdown(cancel_futures=True)

        done: set[str] = set()
        for turn in range(_LISTING_TRIES + 1):
            # At least twice: a listing that runs during a replacement may miss both the old and the new.
            again = turn == 0
            for keys in self._index_batches(done, batch_bytes):
                packs: list[IndexedPack] = []
                for key, found in zip(keys, read_all(keys), strict=True):
                    if isinstance(found, ObjectMissingError) and turn < _LISTING_TRIES:
                        again = True
                        continue
                    if isinstance(found, IntegrityError):
                        on_damage(found)
                    else:
                        packs += found
                    done.add(key)
                yield packs
            if not again:
                break

    def _index_batches(self, done: Set[str], batch_bytes: float) -> list[list[str]]:
        """List the index objects that are not `done`, and return their keys in batches of limited size."""
        batches: list[list[str]] = []
        filled = 0
        for key, size in self.list_indexes().items():
            if key not in done:
                filled += size
                if not batches or filled > batch_bytes:
                    batches.append([])
                    filled = size
                batches[-1].append(key)
        return batches

    def read_footers(self, sizes: Mapping[str, int]) -> tuple[list[IndexedPack], list[IntegrityError]]:
        """Read the footers (the lists of chunks at their ends) of packs that no index object describes.
        Return their contents, and the errors of unreadable ones.

        :param sizes: the size in bytes of each pack, by digest.
        """

        def read(digest: str) -> IndexedPack | IntegrityError:
            try:
                footer = read_footer(self.backend, pack_name(digest), sizes[digest], self.cipher)
            except IntegrityError as error:
                return error
            return IndexedPack(digest, sizes[digest], footer.entries, footer.salt)

        with ThreadPoolExecutor(REQUEST_THREADS) as pool:
            results = list(pool.map(read, sorted(sizes)))
        packs = [found for found in results if isinstance(found, IndexedPack)]
        return packs, [found for found in results if isinstance(found, IntegrityError)]

    def lost_pack_error(self, digest: str, size: int) -> IntegrityError:
        """Return the error for a pack that is missing, or whose size is not the `size` that the chunk index
        records.
        """
        name = layout.pack_name(digest)
        found = self.backend.head(name)
        if found is None:
            return ObjectMissingError(name=name, store=self.backend.location)
        return PackDamagedError(name=name, what=f"it has {found} bytes instead of {size}")


def _ordered(commits: Iterable[Commit]) -> list[SnapshotRef]:
    return [commit.ref for commit in in_order(commits, datetime.now(timezone.utc))]


def supports_conditional_writes(backend: Backend) -> bool:
    """Return whether the store refuses a `put_if_absent` of an object that exists, by trying one. Some S3
    servers ignore the condition and overwrite the object.
    """
    name = f"{layout.PROBES}{secrets.token_hex(8)}"
    honoured = backend.put_if_absent(name, b"1") and not backend.put_if_absent(name, b"2")
    with suppress(StoreNotPermittedError):  # append-only keys: a prune with other keys cleans up
        backend.delete(name)
    return honoured
