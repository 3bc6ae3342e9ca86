"""The four verbs that every back end offers: get, put, list and hold.

The back ends are the state directory, etcd and Kubernetes. Each keeps JSON *documents* and *holds* (locks).

A hold keeps commands out of each other's way, but can't guarantee that: its holder may be suspended, and wake
up after the hold has expired. The guarantee comes from versions. A write names the version of the document
that it replaces, and fails if another write came first.
"""

from __future__ import annotations

import json
import os
import re
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from itertools import takewhile
from pathlib import PurePosixPath
from typing import Any, Protocol

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.trusted_paths import warn_once
from cw_snapshot.coordinator.records.directory import BusyError, StateDamagedError
from cw_snapshot.errors import CwError, ExitCode, InternalError, LimitError
from cw_snapshot.errors.handling import Blame, Retry

Document = dict[str, Any]
"""A JSON object."""
DOCUMENT_SUFFIXES = (".json", ".move")
"""The key of a document ends in one of these, and that of a hold does not."""
MAX_DOCUMENT_BYTES = 1_000_000
"""The largest document in a shared store, as compact JSON. Kubernetes takes 1 MiB, and etcd 1.5 MiB."""


class StoreConflictError(CwError):
    """Another command has changed {key} in the cluster store meanwhile.

    Fix: repeat the command.
    """

    code = "cluster-store-conflict"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.STORE


class ClusterStoreUnreachableError(CwError):
    """The cluster store, {store}, can't be used: {why}

    Fix: bring it back; `cw-snapshot doctor` checks it. Running jobs go on without it.
    """

    code = "cluster-store-unreachable"
    exit_code = ExitCode.UNREACHABLE
    retry = Retry.LATER


class ClusterStoreDeniedError(ClusterStoreUnreachableError):
    """The cluster store, {store}, can't be used with this machine's credentials: {why}

    Fix: docs/guides/cluster-store.md says which certificates and roles are needed. Running jobs go on without
    it.
    """

    code = "cluster-store-denied"
    exit_code = ExitCode.NOT_PERMITTED


class ClusterStoreFullError(ClusterStoreUnreachableError):
    """The cluster store, {store}, has reached its quota, and refuses writes.

    Fix: run `etcdctl compact REVISION`, `etcdctl defrag --cluster` and `etcdctl alarm disarm`, as in
    docs/guides/etcd.md. Running jobs go on without it.
    """

    code = "cluster-store-full"


class HoldLostError(CwError):
    """This process no longer holds the lock {key} in the cluster store: the process was suspended or cut off
    for too long.

    Fix: another command may have taken over. See `cw-snapshot status`, and repeat your command if no other
    has taken over.
    """

    code = "hold-lost"
    exit_code = ExitCode.ABORTED
    retry = Retry.LATER
    blames = Blame.JOB


@dataclass(frozen=True, slots=True)
class StoredDocument:
    """A document, and the version under which it was read."""

    document: Document
    version: str
    """Only to be compared for equality."""


@dataclass(frozen=True, slots=True)
class StoreHealth:
    """The state of a store, for `doctor` and the status page."""

    usable: bool
    summary: str
    """One line, such as "2 of 3 members answer"."""
    warnings: tuple[str, ...] = ()
    """What still works, but needs the operator; each with its fix."""
    failures: tuple[str, ...] = ()
    """What must not stay as it is, even if the store is usable; each with its fix."""


class Hold(Protocol):
    """An exclusive claim on a key, which ends with its process."""

    def check(self) -> None:
        """Raise HoldLostError if the hold is known to have ended. Passing proves nothing."""


class ClusterStore(ABC):
    """Documents and holds by key. Thread-safe; connects at its first use.

    A key is a relative path, such as `cluster-jobs/JOB.json`; in the state directory it is that file. Its
    suffix says whether it names a document or a hold. Reads see every write that has returned. All methods
    but `health` raise ClusterStoreUnreachableError within 5 s if the store is away.
    """

    name: str
    """What the store is and where, for messages."""
    shared: bool
    """Whether other machines use it too; False for the state directory."""

    @abstractmethod
    def get(self, key: str) -> StoredDocument | None:
        """Return a document, or None if there is none.

        :raises StateDamagedError: it is not a JSON object. `put` replaces it by the error's `version`.
        """

    @abstractmethod
    def put(self, key: str, document: Document | None, version: str | None) -> str | None:
        """Replace the document of `version`, or with None create it; return the new version. A `document` of
        None deletes it, and returns None.

        A write that gets no answer is read back. If that fails too, it may or may not have happened.

        :raises StoreConflictError: the key has another version.
        :raises LimitError: the document is too large for a shared store.
        """

    @abstractmethod
    def list(self, folder: str) -> dict[str, StoredDocument]:
        """Return the documents directly in a folder, such as `cluster-jobs`, by key. Holds are left out, and
        so is a damaged document, with a warning.
        """

    def scan(self, folder: str) -> Iterator[tuple[str, StoredDocument]]:
        """Yield what :meth:`list` returns, with only a part in memory at a time if the store can. Use it for
        a folder that grows with the history, where 50,000 documents would take hundreds of megabytes.
        """
        return iter(self.list(folder).items())

    @abstractmethod
    def hold(self, key: str, who: str = "") -> AbstractContextManager[Hold]:
        """Hold a key for the block. If this process dies, the hold is free after about 10 s at most; in a
        shared store also if it is stopped or cut off.

        Leaving the block never raises.

        :param who: what those who are refused are told; by default the machine, pid and command.
        :raises BusyError: somebody else holds it; its `holder` says who.
        """

    @abstractmethod
    def holder(self, key: str) -> str | None:
        """Return who holds a key, or None if nobody does."""

    @abstractmethod
    def health(self) -> StoreHealth:
        """Examine the store. Never raises."""

    def reading_ahead(self, keys: Collection[str]) -> AbstractContextManager[None]:
        """Read many documents or holds with few requests, if the store can. Within the block, this thread's
        `get` and `holder` may return them as they were at its start, so it must decide no write by them.
        """
        return nullcontext()

    def forget_hold(self, key: str) -> None:  # noqa: B027
        """Delete what would remain of a hold after its end: the state directory's lock file. The caller must
        have the hold.
        """

    def update(self, key: str, change: Callable[[Document | None], Document | None]) -> Document | None:
        """Replace a document by what `change` makes of it, and return that; None stands for no document.

        `change` is called again whenever another writer was faster. It must not modify its argument.
        """
        while True:
            stored = self.get(key)
            old = stored.document if stored else None
            new = change(old)
            if new == old:
                return new
            with dropping(StoreConflictError):
                self.put(key, new, stored.version if stored else None)
                return new


def check_key(key: str, *, document: bool) -> str:
    """Return the key of a document or hold, if it is valid. Callers have checked the names in it already."""
    parts = key.split("/")
    # In the state directory a key is a path. It must not be absolute, contain "..", or name a hidden file.
    if any(not part or part.startswith(".") or "\0" in part for part in parts):
        raise InternalError(what=f"{key!r} is not a key of the cluster store")
    if key.endswith(DOCUMENT_SUFFIXES) != document:
        raise InternalError(what=f"{key!r} is not the key of a {'document' if document else 'hold'}")
    return key


def folder_prefix(folder: str) -> str:
    """Return how the keys in a folder begin. The top folder is ""."""
    folder = folder.rstrip("/")
    return f"{check_key(folder, document=folder.endswith(DOCUMENT_SUFFIXES))}/" if folder else ""


def encode_document(key: str, document: Document) -> str:
    """Return a document as compact JSON in ASCII, for a shared store.

    :raises LimitError: it is too large.
    """
    text = json.dumps(document, separators=(",", ":"))
    if len(text) > MAX_DOCUMENT_BYTES:
        raise LimitError(
            "size of a document in the cluster's store",
            f"{MAX_DOCUMENT_BYTES:,} bytes",
            f"{len(text):,} bytes of {key}",
            "give the job a shorter command line, or fewer labels.",
        )
    return text


def decode_document(data: bytes | str, where: object, version: str) -> StoredDocument:
    """Parse a stored document.

    :param where: its file or key, for the error.
    :raises StateDamagedError: it is not a JSON object.
    """
    try:
        document = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise StateDamagedError(path=where, why=str(error), version=version) from error
    if not isinstance(document, dict):
        raise StateDamagedError(path=where, why="it is not a JSON object", version=version)
    return StoredDocument(document, version)


def readable_documents(
    keys: Iterable[str], read: Callable[[str], StoredDocument | None]
) -> dict[str, StoredDocument]:
    """Read the documents of a listing. A damaged one is left out with a warning: it must hide no other."""
    documents = {}
    for key in keys:
        try:
            stored = read(key)
            if stored:
                documents[key] = stored
        except StateDamagedError as error:
            warn_once(error.message)
    return documents


def busy_error(key: str, who: str) -> BusyError:
    """Return the error for a key that `who` holds."""
    return BusyError(job=PurePosixPath(key).stem, holder=who)


def this_process() -> str:
    """Return the machine, pid and command of this process. Options are left out, as they may hold secrets."""
    is_plain_word = re.compile(r"\w[\w.-]*").fullmatch
    command = " ".join(["cw-snapshot", *takewhile(is_plain_word, sys.argv[1:3])])
    return f"{os.uname().nodename}, pid {os.getpid()}: {command}"
