"""Where the policy runner keeps its state: in the state directory, or in the cluster's store.

`SCHEDULES` has each job's last takes and statistics, and `HEALING` its recoveries and migrations. In a
cluster's store, only the elected leader of the runners may write. It proves that with its term, a token that
each new leader replaces (see `election.py`). That store is "away" while it is unreachable.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import timedelta
from itertools import chain
from pathlib import Path, PurePosixPath
from typing import Any

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.directory import (
    StateDamagedError,
    make_private_dir,
    read_json,
    write_json,
)
from cw_snapshot.coordinator.records.leader import check_term
from cw_snapshot.coordinator.records.store.interface import (
    ClusterStore,
    ClusterStoreUnreachableError,
    Document,
    StoreConflictError,
)
from cw_snapshot.coordinator.records.store.opening import open_shared_store
from cw_snapshot.errors import CwError

SCHEDULES = "policy/jobs"
HEALING = "policy/healing"
_KEPT = timedelta(days=180)


class PolicyStateStorage(ABC):
    """One JSON document for each job, in the folders `SCHEDULES` and `HEALING`."""

    term = ""
    """The term of the leader that writes them; empty in the state directory, and for a reader."""

    @abstractmethod
    def read(self, folder: str, job: str) -> Any:
        """Return a job's document, or None if it has none.

        :raises StateDamagedError, ClusterStoreUnreachableError: it can't be read.
        """

    @abstractmethod
    def write(self, folder: str, job: str, document: Document) -> None:
        """Replace a job's document.

        :raises NotLeaderError: another runner leads.
        """

    def reading_ahead(self, folder: str, jobs: Iterable[str]) -> AbstractContextManager[None]:
        """As `ClusterStore.reading_ahead`, for the documents of these jobs."""
        return nullcontext()

    @abstractmethod
    def read_all(self, folder: str) -> dict[str, Any]:
        """Return all documents that are not damaged, by job id. The cost grows with their number."""

    @abstractmethod
    def delete_old(self) -> None:
        """Delete documents that no runner has written for a long time."""

    @abstractmethod
    def place(self, folder: str, job: str) -> str:
        """Return where a job's document is, for messages."""

    @abstractmethod
    def confirm(self) -> None:
        """Raise NotLeaderError if another runner is known to lead. Passes while the store is away."""


class LocalPolicyState(PolicyStateStorage):
    """The files of a state directory, which only its own runner writes."""

    def __init__(self, state_dir: Path) -> None:
        self._state_dir = state_dir

    def read(self, folder: str, job: str) -> Any:
        return read_json(Path(self.place(folder, job)))

    def write(self, folder: str, job: str, document: Document) -> None:
        write_json(make_private_dir(self._state_dir / folder) / f"{job}.json", document)

    def read_all(self, folder: str) -> dict[str, Any]:
        documents = {}
        for path in (self._state_dir / folder).glob("*.json"):
            with dropping(StateDamagedError):
                documents[path.stem] = read_json(path)
        return documents

    def delete_old(self) -> None:
        with dropping(OSError):
            for path in (self._state_dir / SCHEDULES).iterdir():
                if runtime.time() - path.stat().st_mtime > _KEPT.total_seconds():
                    path.unlink()

    def place(self, folder: str, job: str) -> str:
        return str(self._state_dir / folder / f"{job}.json")

    def confirm(self) -> None:
        pass


class SharedPolicyState(PolicyStateStorage):
    """The documents in a cluster's store, which only the leader of the runners writes."""

    def __init__(self, store: ClusterStore, term: str = "") -> None:
        self._store = store
        self.term = term
        self.away: ClusterStoreUnreachableError | None = None
        """Why the store is away. While this is set every call fails at once, so that a runner does not wait
        for the store once for each job. The election clears it.
        """

    @contextmanager
    def _failing_fast(self) -> Iterator[None]:
        """Raise at once if the store is known to be unreachable, and remember if the block finds it so."""
        away = self.away
        if away:
            raise away.with_traceback(None)
        try:
            yield
        except ClusterStoreUnreachableError as error:
            self.away = error
            raise

    def read(self, folder: str, job: str) -> Any:
        with self._failing_fast():
            entry = self._store.get(f"{folder}/{job}.json")
        return entry.document if entry else None

    def reading_ahead(self, folder: str, jobs: Iterable[str]) -> AbstractContextManager[None]:
        return self._store.reading_ahead([] if self.away else [f"{folder}/{job}.json" for job in jobs])

    def write(self, folder: str, job: str, document: Document) -> None:
        """Replace a job's document.

        The term is checked between reading the version and writing. So a leader that is stopped at any point
        can't replace what its successor has written.
        """
        key = f"{folder}/{job}.json"
        with self._failing_fast():
            while True:
                try:
                    entry = self._store.get(key)
                    version = entry.version if entry else None
                except StateDamagedError as error:
                    version = str(error.fields["version"])
                check_term(self._store, self.term)
                with dropping(StoreConflictError):
                    self._store.put(key, document, version)
                    return

    def read_all(self, folder: str) -> dict[str, Any]:
        with self._failing_fast():
            return {
                PurePosixPath(key).stem: entry.document for key, entry in self._store.list(folder).items()
            }

    def delete_old(self) -> None:
        with self._failing_fast():
            for key, entry in chain(self._store.scan(SCHEDULES), self._store.scan(HEALING)):
                with dropping(StoreConflictError, KeyError, TypeError):
                    if runtime.time() - entry.document["wall"] > _KEPT.total_seconds():
                        self._store.put(key, None, entry.version)

    def place(self, folder: str, job: str) -> str:
        return f"{folder}/{job}.json in {self._store.name}"

    def confirm(self) -> None:
        with dropping(ClusterStoreUnreachableError), self._failing_fast():
            check_term(self._store, self.term)


def cluster_documents(settings: Settings) -> PolicyStateStorage:
    """Return, for reading, the documents of the jobs that were started with `--nodes`, and of prunes."""
    store = open_shared_store(settings)
    return SharedPolicyState(store) if store else LocalPolicyState(settings.state_dir)


def noted_outage(settings: Settings, job: str) -> tuple[str, float] | None:
    """Return the `started` and `since` of the outage that a runner has noted for a job, if that can be read.

    This reads the raw document, so that a recovery need not import the policy file's model.
    """
    with dropping(CwError, LookupError, TypeError, ValueError):
        outage = cluster_documents(settings).read(HEALING, job)["chart"]["outage"]
        return str(outage["started"]), float(outage["since"])
    return None


def documents_in(place: Path | PolicyStateStorage) -> PolicyStateStorage:
    """Return `place`, or if that is a state directory, its documents."""
    return LocalPolicyState(place) if isinstance(place, Path) else place
