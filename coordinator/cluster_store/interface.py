"""The four verbs that every back end offers: get, put, list and hold.

A hold only keeps order, since its holder may be stopped and wake up after it has expired. Safety comes from
versions: a write names the version that it replaces.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import Any, Protocol

from cw_snapshot.errors import CwError, ExitCode

Document = dict[str, Any]
"""A JSON object."""


class StoreConflictError(CwError):
    """Another command has changed {key} in the cluster's store meanwhile.

    Fix: repeat the command.
    """

    code = "cluster-store-conflict"
    exit_code = ExitCode.REFUSED


class ClusterStoreUnreachableError(CwError):
    """The cluster's store, {store}, can't be used: {why}

    Fix: bring it back; `cw-snapshot doctor` checks it. Running jobs go on without it.
    """

    code = "cluster-store-unreachable"
    exit_code = ExitCode.UNREACHABLE


class HoldLostError(CwError):
    """This process no longer holds {key} in the cluster's store: it was stopped or cut off for too long.

    Fix: another command may have taken over. See `cw-snapshot status`, and repeat the command if none has.
    """

    code = "hold-lost"
    exit_code = ExitCode.ABORTED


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


class Hold(Protocol):
    """An exclusive claim on a key, which ends with its process."""

    def check(self) -> None:
        """Raise HoldLostError if the hold is known to have ended. Passing proves nothing."""


class ClusterStore(ABC):
    """Documents and holds by key. Thread-safe; connects at its first use.

    A key is a relative path, such as `cluster-jobs/JOB.json`; in the state directory it is that file. A key
    names either a document or a hold. Reads see every write that has returned. All methods but `health` raise
    ClusterStoreUnreachableError within 5 s if the store is away.
    """

    name: str
    """What the store is and where, for messages."""
    shared: bool
    """Whether other machines use it too; False for the state directory."""

    @abstractmethod
    def get(self, key: str) -> StoredDocument | None:
        """Return a document, or None if there is none."""

    @abstractmethod
    def put(self, key: str, document: Document | None, version: str | None) -> str | None:
        """Replace the document of `version`, or with None create it; return the new version. A `document` of
        None deletes it, and returns None.

        A write that gets no answer is read back. If that fails too, it may or may not have happened.

        :raises StoreConflictError: the key has another version.
        """

    @abstractmethod
    def list(self, folder: str) -> dict[str, StoredDocument]:
        """Return the documents directly in a folder, such as `cluster-jobs`, by key. Holds are left out."""

    @abstractmethod
    def hold(self, key: str, who: str) -> AbstractContextManager[Hold]:
        """Hold a key for the block. If this process dies or stops, the hold is free after about 10 s at most.

        Leaving the block never raises.

        :param who: the machine, pid and command, for those who are refused.
        :raises BusyError: somebody else holds it; the evidence says who.
        """

    @abstractmethod
    def holder(self, key: str) -> str | None:
        """Return who holds a key, or None if nobody does."""

    @abstractmethod
    def health(self) -> StoreHealth:
        """Examine the store. Never raises."""

    def update(self, key: str, change: Callable[[Document | None], Document | None]) -> Document | None:
        """Replace a document by what `change` makes of it, and return that; None stands for no document.

        `change` is called again whenever another writer was faster. It must not modify its argument.
        """
        while True:
            found = self.get(key)
            old = found.document if found else None
            if (new := change(old)) == old:
                return new
            with suppress(StoreConflictError):
                self.put(key, new, found.version if found else None)
                return new
