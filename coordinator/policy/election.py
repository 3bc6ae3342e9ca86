"""Elects the one runner of a cluster that serves the jobs on several nodes, and prunes.

Without a cluster's store there is nothing to elect: the runner of a state directory serves all that is in it.

The leader is the runner that has the hold `HOLD` in the cluster store. Each new leader writes a random token,
its term, into the document `KEY`. A leader checks its term before each save, which fences a former leader.

`Election.documents` tells the rest of the runner its role:

    a LocalPolicyState     there is no cluster store
    a SharedPolicyState    this runner leads, or led when the cluster store became unreachable ("away")
    None                   this runner does not lead

The leader's load on the cluster store: `healing/healer.py` lists the ids of the active jobs every 2 s, and
reads a job's record every 15 s, or when its nodes report a change. The main loop reads each record every
5 to 15 s, and each health check reads it once more. Saving a job's state takes three requests. After one
failed call, the runner's other calls fail at once, until the election reaches the cluster store again.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import TypedDict

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.rules import rules_of
from cw_snapshot.coordinator.policy.jobs.documents import (
    LocalPolicyState,
    PolicyStateStorage,
    SharedPolicyState,
)
from cw_snapshot.coordinator.records.directory import BusyError, StateDamagedError, read_json, write_json
from cw_snapshot.coordinator.records.leader import HOLD, KEY
from cw_snapshot.coordinator.records.operation_records import host
from cw_snapshot.coordinator.records.store.interface import (
    ClusterStore,
    ClusterStoreUnreachableError,
    Document,
    StoreConflictError,
)
from cw_snapshot.coordinator.records.store.opening import open_shared_store
from cw_snapshot.errors import CwError

SCHEMA = "cw-snapshot/policy-leader/1"
_INTERVAL = 1.0
"""Seconds between two looks at who leads."""
_LONG_INTERVAL = 20.0
"""The same without a store, and in a pod whose policies heal nothing: there, each of thousands of nodes has a
runner, and the leader only prunes.
"""


class _TermJson(TypedDict):
    term: str


class _LeaderDocument(_TermJson):
    schema: str
    who: str
    policy: str
    """A digest of the parsed policy file and the repository."""


@dataclass(frozen=True, slots=True)
class ElectionStatus:
    """What a runner knows of the election."""

    has_store: bool = False
    """Whether the cluster has a store."""
    leader: str = ""
    """The machine and pid of the leader; empty if none is known."""
    away: bool = False
    """Whether the cluster store can't be used. The last leader then keeps taking snapshots."""
    differs: bool = False
    """Whether the leader has another policy file or repository than this runner."""


class Election:
    """One runner's part in the election. The caller must hold the state directory's runner lock."""

    def __init__(self, settings: Settings, log: Callable[[str], None]) -> None:
        self._settings = settings
        self._log = log
        self._who = f"{host()}, pid {os.getpid()}"
        self._local = LocalPolicyState(settings.state_dir)
        self._term_file = settings.state_dir / "policy" / "term.json"
        """Stores the term while this state directory's runner leads. With it, a leader that is restarted
        while the store is unreachable goes on taking snapshots.
        """
        self._store: ClusterStore | None = None
        self._hold: ExitStack | None = None
        self._policy_digest = ""
        self._heals_jobs = False
        self._has_deleted_old_state = False
        self.status = ElectionStatus()
        self.documents: PolicyStateStorage | None = self._local
        """The saved state of the jobs on several nodes and of prunes; None unless this runner serves them. It
        is a new object in each term.
        """
        with dropping(CwError):  # the first round reports it
            self._open()

    @property
    def leads(self) -> bool:
        return self.documents is not None

    def set_policy(self, document: PolicyDocument, repository: object) -> None:
        """Note what this runner applies, to compare it with the leader's. Comments and layout don't count."""
        text = f"{repository}\n{document.model_dump_json(exclude_defaults=True, warnings=False)}"
        for policy in document.policies:  # the dump leaves nulls out
            text += "".join(f"\n{policy.name}.{key}" for key in policy.turned_off(document.defaults))
        self._policy_digest = sha256(text.encode(errors="replace")).hexdigest()
        self._heals_jobs = any(rules.heals_jobs for rules in rules_of(document).values())

    async def run(self, on_change: Callable[[], None]) -> None:
        """Take part in the election until cancelled. A leader then still leads, until `close`."""
        while self._settings.cluster is not None:
            before = self.status, self.documents
            await asyncio.to_thread(self.vote)
            if (self.status, self.documents) != before:
                on_change()
            only_prunes_in_pod = "KUBERNETES_SERVICE_HOST" in os.environ and not self._heals_jobs
            is_urgent = self.status.has_store and not only_prunes_in_pod
            await asyncio.sleep(_INTERVAL if is_urgent else _LONG_INTERVAL)

    def close(self) -> None:
        """Give up the hold, so that another runner leads at once."""
        hold = self._hold
        if hold:
            self._hold = None
            hold.close()

    def vote(self) -> None:
        """Find out who leads, and become the leader if nobody does. Blocks, and never raises."""
        try:
            store = self._open()
            if store:
                with dropping(StoreConflictError):  # the next round tells who has won
                    self._elect(store)
                if self.status.away:
                    self._log("the cluster store is back")
                self.status = replace(self.status, away=False)
        except Exception as error:  # not even a defect may end the election
            log_unexpected(error)
            self._note_away(error)

    def _open(self) -> ClusterStore | None:
        """Return the cluster's store, or None if it has none. In a pod the cluster file may appear late, so
        the election starts over whenever the store has changed.
        """
        store = open_shared_store(self._settings)
        has_store = store is not None
        if store is not self._store or has_store != self.status.has_store:
            self.close()
            self._store = store
            self.status = ElectionStatus(has_store=has_store)
            self.documents = None if store else self._local
        return store

    def _elect(self, store: ClusterStore) -> None:
        """Acquire the hold if it is free. Then lead if this runner has it, and follow otherwise.

        The document is read before the hold is checked, and written only if it still has that version. So a
        runner that is stopped at any point can't replace its successor's term.
        """
        document, version = _read(store)
        holder = store.holder(HOLD)
        if holder != self._who:
            self.close()
        if holder is None:
            with dropping(BusyError), ExitStack() as hold:
                hold.enter_context(store.hold(HOLD, self._who))
                self._hold = hold.pop_all()
        if self._hold:
            self._lead(store, document, version)
        else:
            self._follow(holder or "", document)

    def _lead(self, store: ClusterStore, document: Document, version: str | None) -> None:
        """Publish this runner as the leader. Begin a new term unless the document still has its term."""
        storage = self.documents
        if not isinstance(storage, SharedPolicyState) or document.get("term") != storage.term:
            storage = SharedPolicyState(store, runtime.token_hex(16))
            self._has_deleted_old_state = False

        own_document = _LeaderDocument(
            schema=SCHEMA, term=storage.term, who=self._who, policy=self._policy_digest
        )
        if own_document != document:
            store.put(KEY, dict(own_document), version)
        storage.away = None
        is_new_term = storage is not self.documents
        if is_new_term:
            self.documents = storage
            with dropping(OSError):
                write_json(self._term_file, _TermJson(term=storage.term))
        elif not self._has_deleted_old_state:  # not in the first round: a job may be waiting for its recovery
            storage.delete_old()
            self._has_deleted_old_state = True
        if self.status.leader != self._who:
            self._log(f"this runner leads ({self._who}): it serves the jobs on several nodes, and prunes")
        self.status = replace(self.status, leader=self._who, differs=False)

    def _follow(self, leader: str, document: Document) -> None:
        self.documents = None
        with dropping(OSError):
            self._term_file.unlink(missing_ok=True)
        if leader and leader != self.status.leader:
            self._log(f"another runner leads ({leader}): this runner serves only the jobs of its own machine")
        differs = document.get("who") == leader and document.get("policy") != self._policy_digest
        has_warned = self.status.differs and leader == self.status.leader
        if differs and not has_warned:
            self._log(
                f"warning: the leader ({leader}) has another policy file or repository. Jobs on several "
                "nodes follow whichever runner leads, and only its repository is pruned: give all "
                "runners the same policy file and repository"
            )
        self.status = replace(self.status, leader=leader, differs=differs)

    def _note_away(self, error: Exception) -> None:
        """Note that the cluster store can't be used, and warn once."""
        if self.documents is self._local:
            # The cluster has failed to open, so this runner can't assume that it is the only one.
            self.documents = None
        elif self.documents is None and self._store:
            # If this runner led before its restart, it goes on taking snapshots in that term.
            with dropping(StateDamagedError, KeyError, TypeError):
                saved: _TermJson = read_json(self._term_file)
                self.documents = SharedPolicyState(self._store, str(saved["term"]))
        if isinstance(self.documents, SharedPolicyState) and isinstance(error, ClusterStoreUnreachableError):
            self.documents.away = error
        if self.status.away:
            return
        self.status = replace(self.status, has_store=True, away=True)
        why = error.message if isinstance(error, CwError) else f"{type(error).__name__}: {error}"
        takes = (
            "this runner keeps taking snapshots" if self.leads else "the last leader keeps taking snapshots"
        )
        self._log(
            f"warning: {why.rstrip('.')}. No job is recovered or migrated until the cluster store is "
            f"back; {takes}"
        )


def _read(store: ClusterStore) -> tuple[Document, str | None]:
    """Return the leader's document and its version. A missing or damaged one is empty."""
    try:
        entry = store.get(KEY)
    except StateDamagedError as error:
        return {}, str(error.fields["version"])
    return (entry.document, entry.version) if entry else ({}, None)
