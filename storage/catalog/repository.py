"""The `Repository`: creating and opening one, and listing, finding and committing snapshots. Its base class,
in `pack_catalog.py`, has the packs and the index.

Besides snapshots of jobs, a repository can hold checkpoints and versions of weights, which a training writes
itself (`kinds.py`). All three kinds are *entries*, and each entry is one commit. The methods for snapshots
serve the other kinds too, with the name of the checkpoints or weights in place of a job id.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import MANY_REQUEST_THREADS, Backend, StoredObject
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.folder_notes import note_name
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of
from cw_snapshot.storage.catalog.lookup import find_snapshot
from cw_snapshot.storage.catalog.order import in_order, placeholder_commit
from cw_snapshot.storage.catalog.owners import owner_of_commit, parse_latest
from cw_snapshot.storage.catalog.pack_catalog import PackCatalog
from cw_snapshot.storage.encryption.keyring import Keyring, UnlockedKey
from cw_snapshot.storage.encryption.keys import Argon2Cost, Secret, WrappingSecret
from cw_snapshot.storage.errors import (
    CommitDamagedError,
    ConfigDamagedError,
    IntegrityError,
    NameTakenError,
    NotEncryptedError,
    ObjectMissingError,
    RepositoryExistsError,
    RepositoryNotFoundError,
    SeveralOwnersError,
    SnapshotNotFoundError,
    StoreError,
    StoreNotPermittedError,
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
    folders_of,
    is_snapshot_id,
    new_snapshot_id,
)
from cw_snapshot.storage.format.config import RepositoryConfig, decode_config, encode_config, new_config
from cw_snapshot.storage.pages import Bytes

_MAX_CONFIG_SIZE = 1 << 20
_ID_TRIES = 8
MAX_PREDECESSORS = 256
"""The most earlier snapshots of its job that a commit lists. That list orders snapshots without trusting
clocks.
"""


class Repository(PackCatalog):
    """An open repository. It holds no state but its config, and so is thread-safe."""

    def __init__(self, backend: Backend, config: RepositoryConfig, opened_by: str | None = None) -> None:
        super().__init__(backend, config)
        self.opened_by = opened_by
        """The id of the stored key that the user's passphrase or key file unlocked. None if the repository is
        not encrypted, or was opened with its master key directly.
        """
        self.deleting: Callable[[SnapshotRef], AbstractContextManager[dict[str, Any]]]
        self.deleting = lambda _: nullcontext({})
        """A hook through which the deletion of snapshots enters the audit trail. Each deletion runs inside
        `with deleting(snapshot) as record:`. `record` is the audit entry, a dict, in which the deleting code
        may set `outcome`.
        """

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
        :param large: make a repository that is pruned one folder of packs at a time.
        :raises RepositoryExistsError: the store already holds a repository, or the packs of one that lost its
            config.
        """
        require_empty(backend)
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
            repository.put_fence()  # keeps older releases from pruning it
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
        unlocked_key = UnlockedKey(master=b"", key_id=None)  # stays so if the repository is not encrypted

        def unlock(repository_id: str) -> bytes:
            nonlocal unlocked_key
            unlocked_key = Keyring(backend, repository_id).unlock(keys)
            return unlocked_key.master

        config = decode_config(data, layout.CONFIG, unlock)
        if keys and config.master is None:
            raise NotEncryptedError(store=backend.location)
        return cls(backend, config, unlocked_key.key_id)

    @staticmethod
    def read_config(backend: Backend) -> bytes:
        """Return the config object as it is stored.

        :raises RepositoryNotFoundError: there is no repository.
        """
        try:
            return layout.read_whole(
                backend, layout.CONFIG, limit=_MAX_CONFIG_SIZE, damaged=ConfigDamagedError
            )
        except ObjectMissingError:
            with suppress(ObjectMissingError):
                backend.get_range(layout.CONFIG)  # only to raise a better error if the bucket is missing
            raise RepositoryNotFoundError(store=backend.location) from None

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
        nodes = tuple(nodes)
        indexes = tuple(indexes)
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
        is_created = self.create_object(commit.ref.name, encode_commit(commit, self.cipher), probe)
        if not is_created:
            return False
        # A folder note is an optional object that lets the prunes of other folders skip this commit. Only a
        # snapshot gets its note now, since a training waits for the commits of the other kinds. The next
        # prune writes their notes, and any note that fails here.
        if self.config.large and kind_of(commit) is EntryKind.SNAPSHOT:
            without_retries = Repository(self.backend.with_cancellation(lambda: True), self.config)
            with suppress(StoreError, IntegrityError, SnapshotNotFoundError, KeyError):
                without_retries.note_folders(commit.ref, without_retries.list_commits(commit.job)[commit.ref])
        return True

    def note_folders(self, ref: SnapshotRef, listed: StoredObject) -> None:
        """Store a note of the folders in which a commit has data (`folder_notes.py`), if those are known.

        :param listed: the commit's object in a fresh listing. The note is valid only for that size and time.
        """
        folders = folders_of(self.read_commit(ref).nodes)
        if folders is not None:
            self.backend.put(note_name(self.config.key, listed, folders), b"")

    def list_snapshots(self, job: str | None = None) -> list[SnapshotRef]:
        """List all snapshots, or those of one job, sorted by job and id."""
        return sorted(self.list_commits(job))

    def list_commits(self, job: str | None = None) -> dict[SnapshotRef, StoredObject]:
        """As `list_snapshots`, with the size and time of each commit object."""
        prefix = layout.SNAPSHOTS
        if job is not None:
            check_identity("job id", job)
            prefix += f"{job}/"
        commits = {}
        for listed in self.backend.list(prefix):
            parts = listed.name.split("/")  # snapshots/<job>/<snapshot id>
            if len(parts) == 3 and is_snapshot_id(parts[2]):
                commits[SnapshotRef(job=parts[1], snapshot=parts[2])] = listed
        return commits

    def history(self, job: str) -> list[SnapshotRef]:
        """List the snapshots under a job id, including damaged ones, in the order of their takes, regardless
        of clocks.
        """
        readable, damaged = self._commits_of(job)
        return _ordered([*readable, *damaged])

    def history_for(self, token: str) -> list[SnapshotRef]:
        """Return the snapshots of the job that `latest:JOB[@OWNER]` names, in the order of their takes. Those
        with a damaged commit are included, since their owner is unknown.

        :raises SeveralOwnersError: several owners have used the job id, and the token names none.
        """
        job, owner = parse_latest(token)
        readable, damaged = self._commits_of(job)
        if owner is None:
            owners = sorted({owner_of_commit(commit) for commit in readable})
            if len(owners) > 1:
                raise SeveralOwnersError(job=job, owners=", ".join(owners), example=owners[-1])
        owned = [commit for commit in readable if owner in (None, owner_of_commit(commit))]
        # If all readable commits belong to others, the damaged ones don't count as this owner's either.
        if readable and not owned:
            return []
        return _ordered([*owned, *damaged])

    def _commits_of(self, job: str) -> tuple[list[Commit], list[Commit]]:
        """Return the commits of all snapshots with this job id: the readable ones, and for each damaged one a
        substitute that lets its snapshot be ordered among the others.
        """
        refs = self.list_snapshots(job)
        outcomes = self.read_each(refs)
        readable = [commit for commit in outcomes if isinstance(commit, Commit)]
        damaged = [
            placeholder_commit(ref, readable)
            for ref, outcome in zip(refs, outcomes, strict=True)
            if isinstance(outcome, IntegrityError)
        ]
        return readable, damaged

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
        outcomes = self.read_each(refs)
        commits = [commit for commit in outcomes if isinstance(commit, Commit)]
        return commits, [error for error in outcomes if isinstance(error, IntegrityError)]

    def read_each(self, refs: Iterable[SnapshotRef]) -> list[Commit | IntegrityError | None]:
        """Read commits in parallel. Return for each ref its commit, its error, or None if it was deleted."""

        def read(ref: SnapshotRef) -> Commit | IntegrityError | None:
            try:
                return self.read_commit(ref)
            except SnapshotNotFoundError:
                return None
            except IntegrityError as error:
                return error

        with ThreadPoolExecutor(MANY_REQUEST_THREADS) as pool:
            return list(pool.map(read, refs))

    def find(self, token: str, *, by_job: bool = True) -> SnapshotRef:
        """Return the snapshot that `token` names: an id, a name, an id prefix, `[latest:]JOB[@OWNER]`, or
        `NAME:LABEL` for a checkpoint or a version of weights. `JOB/ID`, as commands print it, `JOB:ID` and
        `JOB:latest` are accepted too.

        A whole id or name wins over a prefix of another id, and all three win over a job's name. A job stands
        for its latest snapshot: the newest that is not marked as bad; if all are, the newest. A label
        stands for the newest entry that has it.

        :param by_job: False for a caller that deletes, and so must not guess. A job is then accepted only
            with `latest`, and a label only if it is unique.
        :raises SnapshotNotFoundError: it names none.
        :raises SnapshotAmbiguousError: it names several; they are in the evidence.
        :raises SeveralOwnersError: as :meth:`history_for`.
        """
        return find_snapshot(self, token, by_job=by_job)

    def check_name_free(self, name: str) -> None:
        """Raise :class:`NameTakenError` unless a new snapshot can have this name."""
        if name == "latest" or is_snapshot_id(name):
            raise NameTakenError(name=name, why="`latest` and snapshot ids are reserved")
        commits, _ = self.read_commits(self.list_snapshots())
        for commit in commits:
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

    def create_object(self, name: str, data: Bytes, probe: bool) -> bool:
        """Store an object unless it exists, and return whether this call stored it."""
        has_conditional_writes = self.config.conditional_writes
        if has_conditional_writes and probe:  # the store may have changed since the repository was created
            has_conditional_writes = supports_conditional_writes(self.backend)
        if has_conditional_writes:
            return self.backend.put_if_absent(name, data)
        # Without conditional writes, we look first and then write. A race is no concern in practice: the id
        # is random, and only one coordinator commits for a job.
        if self.backend.head(name) is not None:
            return False
        self.backend.put(name, data)
        return True


def _ordered(commits: Iterable[Commit]) -> list[SnapshotRef]:
    return [commit.ref for commit in in_order(commits, datetime.now(timezone.utc))]


def require_empty(backend: Backend) -> None:
    """Refuse a store in which no repository can be created.

    :raises RepositoryExistsError: it holds a repository, or the packs of one that lost its config.
    """
    if backend.head(layout.CONFIG) is not None:
        raise RepositoryExistsError(store=backend.location, what="it has a config")
    for prefix in (layout.PACKS, layout.SNAPSHOTS):
        for listed in backend.list(prefix):
            raise RepositoryExistsError(
                store=backend.location, what=f"the object `config` is missing, but {listed.name} exists"
            )
    backend.check_writable()


def supports_conditional_writes(backend: Backend) -> bool:
    """Return whether the store refuses a `put_if_absent` of an object that exists, by trying one. Some S3
    servers ignore the condition and overwrite the object.
    """
    name = f"{layout.PROBES}{secrets.token_hex(8)}"
    honoured = backend.put_if_absent(name, b"1") and not backend.put_if_absent(name, b"2")
    with suppress(StoreNotPermittedError):  # append-only keys: a prune with other keys cleans up
        backend.delete(name)
    return honoured
