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
from cw_snapshot.coordinator.protocol.migration_outcome import Decider, Verdict
from cw_snapshot.coordinator.protocol.node_requests import Role
from cw_snapshot.coordinator.records.jobs.decision_log import PROMISE, Ledger
from cw_snapshot.coordinator.records.jobs.local import JobStore, tree_store
from cw_snapshot.coordinator.state import write_json
from cw_snapshot.snapshot.migration.paused_tree import Parked
from cw_snapshot.snapshot.network.routes import Routes


@dataclass(frozen=True, slots=True)
class Terms:
    """The file of a promise."""

    operation: str
    job: str
    tree: int
    role: str
    parked: dict[str, Any]
    routes: dict[str, Any]
    decider: dict[str, str]
    worker: dict[str, Any]
    """Arguments of :func:`~cw_snapshot.coordinator.records.liveness.lives`."""
    due: float
    """CLOCK_MONOTONIC at which the pause is as long as it may be."""


class Promise:
    """After WENT: :meth:`switch`, :meth:`go`, :meth:`complete`. Or :meth:`keep`, for either verdict."""

    def __init__(self, terms: Terms, state_dir: Path) -> None:
        self.terms = terms
        self.parked = Parked.from_json(terms.parked)
        self._role = Role(terms.role)
        self._routes = Routes(terms.job, terms.tree, self.parked.init)
        self._ledger = Ledger(state_dir)
        self._store: JobStore = tree_store(state_dir, terms.tree)
        self._path = self._store.folder(terms.job) / PROMISE

    def give(self) -> None:
        """Not durable, for it is in the pause, and a crash of the node ends the tree too."""
        write_json(self._path, asdict(self.terms), durable=False)

    def verdict(self) -> Verdict | None:
        """Try once to learn the verdict. If there is none yet, asking makes it ENDED."""
        operation = self.terms.operation
        if self._ledger.key(operation):
            return self._ledger.write(operation, Verdict.ENDED)
        known = self._ledger.verdict(operation)
        return known or Decider(**self.terms.decider).verdict(operation, deadlines.VERDICT_TRY)

    def try_to_keep(self) -> bool:
        """Keep the promise if the verdict can be had, or no longer matters. Returns whether it is kept."""
        if verdict := self.verdict():
            self.keep(verdict)
        elif not (self._store.knows(self.terms.job) and self._store.find(self.terms.job).runs):
            self._discard()  # somebody has stopped the job
            self._path.unlink(missing_ok=True)
        return not self._path.exists()

    def keep(self, verdict: Verdict) -> None:
        if verdict is Verdict.WENT:
            self.switch()
            self.go()
            self.complete()
            return
        with suppress(OSError):  # a full disk must not keep the job paused
            self._ledger.write(self.terms.operation, verdict)
        if self._role is Role.DESTINATION:
            self._discard()
            self._store.forget(self.terms.job)
        else:
            if self._role is Role.STAYING:
                self._routes.cancel()
            else:
                self.parked.unlock()
            self.parked.resume()
        self._path.unlink(missing_ok=True)

    def _discard(self) -> None:
        self.parked.discard()
        if self._role is not Role.SOURCE:
            self._routes.cancel()

    def switch(self) -> None:
        """Lead the connections to the destinations. Nothing runs yet."""
        # First: should the decider die, `--assume-dead` must find out that a node has acted.
        self._ledger.write(self.terms.operation, Verdict.WENT)
        if self._role is not Role.SOURCE:
            self._routes.switch(self.terms.routes)
        if self._role is Role.DESTINATION:
            self.parked.unlock()

    def go(self) -> None:
        if self._role is not Role.SOURCE:
            self.parked.resume()

    def complete(self) -> None:
        if self._role is Role.SOURCE:
            self.parked.discard()
        elif self._role is Role.DESTINATION:
            self.parked.keep()
        else:
            self._routes.complete()
        self._path.unlink(missing_ok=True)
