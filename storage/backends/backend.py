"""The interface to the object store under a repository: put, put_if_absent, get_range, list, head, delete.

A backend keeps named objects. It knows nothing of chunks, packs or snapshots. What every
backend promises, and what :mod:`~cw_snapshot.storage` relies on:

Names
    are parts joined by `/`, each `[A-Za-z0-9][A-Za-z0-9._-]*` and at most 128 characters, so that
    no name can leave the store or collide with a backend's own files. Anything else is a defect
    of the caller and raises `InternalError`.
Atomicity
    An object is there completely or not at all, for every reader, whenever the writer dies. An
    object that is replaced is seen as it was or as it is, never mixed.
Durability
    What `put`, `put_if_absent` and `delete` did when they return survives a crash of the
    machine. That may take long (an fsync, an upload): call them off the critical path.
Idempotence
    `put`, `delete` and all reads may be repeated after any error. `put_if_absent` may
    too, but its answer after an error says less: the try that failed may have created the object.
Threads
    All methods may be called from several threads at once.
Errors
    `StoreError` and its kinds (exit 8 or 9) when the store failed. A backend retries what
    is worth retrying by itself, so an error that comes out is permanent for this operation.
    `ObjectMissingError` and `ObjectTooShortError` (exit 7) are answers, not failures.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.errors import ObjectMissingError
from cw_snapshot.storage.pages import Bytes

REQUEST_THREADS = 8
"""Number of threads that fetch small objects in parallel. They mostly wait for the store."""
MANY_REQUEST_THREADS = 32
"""The same, for thousands of objects whose memory is small or bounded. At a round trip of 25 ms, so many keep
the interpreter busy.
"""
_BYTES_IN_FLIGHT = 8 << 20

WHOLE_PACK = 40 << 20
"""A `Backend.read_size` that covers a pack of the usual size, for stores whose requests are costly."""

_PART = r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}"
_NAME = re.compile(rf"{_PART}(?:/{_PART}){{0,7}}", re.ASCII)
_PREFIX = re.compile(rf"(?:{_PART}/){{0,7}}", re.ASCII)


def threads_for(sizes: Iterable[int]) -> int:
    """Return how many objects of these sizes, in bytes, may be read and decoded at once."""
    return max(1, min(MANY_REQUEST_THREADS, _BYTES_IN_FLIGHT // max([1, *sizes])))


def is_name(name: str) -> bool:
    """Return whether `name` is a valid name for an object in the store: a relative path whose components
    consist of letters, digits, `.`, `_` and `-`, and begin with a letter or digit.
    """
    return _NAME.fullmatch(name) is not None


def check_name(name: str) -> None:
    """Raise `InternalError` unless `name` is a valid object name."""
    if not is_name(name):
        raise InternalError(what=f"{name!r} is not an object name")


def check_prefix(prefix: str) -> None:
    """Raise `InternalError` unless `prefix` can be used to list a store's objects: it is empty, or a valid
    object name followed by `/`, such as `packs/`.
    """
    if not _PREFIX.fullmatch(prefix):
        raise InternalError(what=f"{prefix!r} is not a prefix of object names")


@dataclass(frozen=True)
class StoredObject:
    """One object in the listing of a store."""

    name: str
    size: int
    """Size in bytes."""
    modified: float = field(compare=False)
    """When the object was last written, by the store's clock, in seconds since 1970 (some stores give whole
    seconds). Compare it only with the times of other objects, never with this machine's clock.
    """


class Backend(ABC):
    """A store of named objects: a directory or a bucket. Every write is atomic and durable, and every
    method is thread-safe. The module's docstring has the whole contract.
    """

    @property
    @abstractmethod
    def location(self) -> str:
        """The store's address as the user gave it, for messages. It contains no secret."""

    @abstractmethod
    def put(self, name: str, data: Bytes) -> None:
        """Store `data` as `name`, replacing any existing object.

        `data` is not changed or kept after returning.
        """

    @abstractmethod
    def put_if_absent(self, name: str, data: Bytes) -> bool:
        """Store `data` as `name` if nothing is there; return whether this call did.

        However many callers try at the same time, exactly one gets True, and the object holds its
        data from then on.
        """

    @abstractmethod
    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> Bytes:
        """Read exactly `length` bytes at `offset`, or everything up to the end if `length` is None.

        :raises ObjectMissingError: there is no such object.
        :raises ObjectTooShortError: it ends before `offset + length`, or before `offset`. A short
            answer is never given.
        """

    def get_range_into(self, name: str, offset: int, buffer: memoryview) -> Bytes:
        """Return what `get_range` does for as many bytes as `buffer` has. A backend that can reads them into
        `buffer`, which saves the kernel from providing new pages for each read.
        """
        return self.get_range(name, offset, len(buffer))

    def get_whole(self, name: str, limit: int) -> Bytes | int:
        """Return the object. If it has more than `limit` bytes, read none of them, and return its size.

        :raises ObjectMissingError: there is no such object.
        """
        size = self.head(name)
        if size is None:
            raise ObjectMissingError(name=name, store=self.location)
        return size if size > limit else self.get_range(name, 0, size)

    @property
    def read_size(self) -> int:
        """The most bytes of a pack that a restore asks for in one request."""
        return 8 << 20

    @abstractmethod
    def list(self, prefix: str) -> Iterator[StoredObject]:
        """List all objects whose names begin with `prefix`, which is empty or ends with `/`.

        In no order. An object created or deleted while the listing runs may be in it or not;
        everything else is. Half-written objects never are. A prefix without objects is empty.
        """

    @abstractmethod
    def head(self, name: str) -> int | None:
        """Return the object's size in bytes, or None if there is no such object."""

    @abstractmethod
    def delete(self, name: str) -> None:
        """Remove the object. No error if it is not there."""

    def with_cancellation(self, stopped: Callable[[], bool]) -> Backend:
        """Return a backend for the same store that stops retrying failed requests once `stopped()` is true.

        A failed request then raises its error at once, so that an aborted operation ends quickly. `stopped`
        is called from several threads.
        """
        return self

    def replicas(self, name: str) -> Iterator[Backend]:
        """Yield one backend for each copy of the object `name`, if the store keeps several. A reader that
        finds the object damaged tries these.
        """
        return iter(())

    def clock(self) -> float | None:
        """Return the current time by the clock that stamps the store's objects, in seconds since 1970, or
        None if that clock can't be read. This writes no object, because it must also work on a full store.
        """
        return None

    def keeps_deleted(self) -> bool:
        """Return whether deleted objects are known to keep using space, as in a bucket with versioning."""
        return False

    def check_writable(self) -> None:  # noqa: B027  # a store may have nothing to ask beforehand
        """Check that `put` works, before anything depends on it.

        :raises StoreError: the store can't be written to.
        """
