"""A node's promise in a move: its tree stays parked until the verdict is known, and then obeys it.

The promise is a file with all that this takes, so it outlives the worker. Whoever holds the tree's lock keeps
it. Every step may be repeated.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.migration_outcome import DecidingNode, MigrationOutcome
from cw_snapshot.coordinator.protocol.node_requests import MigrationRole
from cw_snapshot.coordinator.records.jobs.decision_log import PREPARED_FILE, DecisionLog
from cw_snapshot.coordinator.records.jobs.local import JobStore, tree_store
from cw_snapshot.coordinator.state import write_json
from cw_snapshot.snapshot.migration.paused_tree import PausedTree
from cw_snapshot.snapshot.network.routes import TreeRoutes


@dataclass(frozen=True, slots=True)
class PreparedRecord:
    """The file of a promise."""

    operation: str
    job: str
    tree: int
    role: str
    parked: dict[str, Any]
    routes: dict[str, Any]
    decider: dict[str, str]
    worker: dict[str, Any]
    """Arguments of :func:`~cw_snapshot.coordinator.records.liveness.process_alive`."""
    due: float
    """CLOCK_MONOTONIC at which the pause is as long as it may be."""


class PreparedState:
    """After WENT: :meth:`switch`, :meth:`go`, :meth:`complete`. Or :meth:`apply`, for either verdict."""

    def __init__(self, terms: PreparedRecord, state_dir: Path) -> None:
        self.terms = terms
        self.parked = PausedTree.from_json(terms.parked)
        self._role = MigrationRole(terms.role)
        self._routes = TreeRoutes(terms.job, terms.tree, self.parked.init)
        self._ledger = DecisionLog(state_dir)
        self._store: JobStore = tree_store(state_dir, terms.tree)
        self._path = self._store.folder(terms.job) / PREPARED_FILE

    def save(self) -> None:
        """Not durable, for it is in the pause, and a crash of the node ends the tree too."""
        write_json(self._path, asdict(self.terms), durable=False)

    def learn_outcome(self) -> MigrationOutcome | None:
        """Try once to learn the verdict. If there is none yet, asking makes it ENDED."""
        operation = self.terms.operation
        if self._ledger.key(operation):
            return self._ledger.write(operation, MigrationOutcome.ENDED)
        known = self._ledger.outcome(operation)
        return known or DecidingNode(**self.terms.decider).ask_outcome(operation, deadlines.OUTCOME_RETRY)

    def try_to_resolve(self) -> bool:
        """Keep the promise if the verdict can be had, or no longer matters. Returns whether it is kept."""
        if verdict := self.learn_outcome():
            self.apply(verdict)
        elif not (self._store.knows(self.terms.job) and self._store.find(self.terms.job).runs):
            self._discard()  # somebody has stopped the job
            self._path.unlink(missing_ok=True)
        return not self._path.exists()

    def apply(self, verdict: MigrationOutcome) -> None:
        if verdict is MigrationOutcome.WENT:
            self.switch()
            self.go()
            self.complete()
            return
        with suppress(OSError):  # a full disk must not keep the job paused
            self._ledger.write(self.terms.operation, verdict)
        if self._role is MigrationRole.DESTINATION:
            self._discard()
            self._store.forget(self.terms.job)
        else:
            if self._role is MigrationRole.STAYING:
                self._routes.cancel()
            else:
                self.parked.unlock()
            self.parked.resume()
        self._path.unlink(missing_ok=True)

    def _discard(self) -> None:
        self.parked.discard()
        if self._role is not MigrationRole.SOURCE:
            self._routes.cancel()

    def switch(self) -> None:
        """Lead the connections to the destinations. Nothing runs yet."""
        # First: should the decider die, `--assume-dead` must find out that a node has acted.
        self._ledger.write(self.terms.operation, MigrationOutcome.WENT)
        if self._role is not MigrationRole.SOURCE:
            self._routes.switch(self.terms.routes)
        if self._role is MigrationRole.DESTINATION:
            self.parked.unlock()

    def go(self) -> None:
        if self._role is not MigrationRole.SOURCE:
            self.parked.resume()

    def complete(self) -> None:
        if self._role is MigrationRole.SOURCE:
            self.parked.discard()
        elif self._role is MigrationRole.DESTINATION:
            self.parked.commit_files()
        else:
            self._routes.complete()
        self._path.unlink(missing_ok=True)
