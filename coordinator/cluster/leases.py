"""Giving a job a lease, and proving that trees on silent nodes are dead (docs/internals/leases.md)."""

from __future__ import annotations

import secrets
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import timedelta
from functools import partial

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, Cluster, answers_of, ask_all
from cw_snapshot.coordinator.cluster.lease_quorum import NoMajorityError, Quorum, WitnessReply, quorum_of
from cw_snapshot.coordinator.node.lease_guard_start import FIRST_GRANT_TIMEOUT
from cw_snapshot.coordinator.protocol.lease_rules import (
    LONGEST_TERM,
    SHORTEST_TERM,
    Lease,
    LeaseState,
    majority,
    remaining,
)
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.state import BusyError
from cw_snapshot.errors import CwError, ExitCode, UsageError

PROTOCOL = 6
"""Older agents would run a tree without its guard."""
_FEWEST_WITNESSES = 3
_VOID_TIMEOUT, _STRAGGLER_TIMEOUT = timedelta(seconds=2), timedelta(seconds=0.2)
_Replies = Mapping[str, WitnessReply]


class TooFewWitnessesError(CwError):
    """A lease needs at least 3 witnesses, or one dead node would end the job; the cluster has {witnesses}.

    Fix: add nodes to the cluster file, and to its `witnesses`. A witness needs only an agent. A snapshot
    can do without: `cw-snapshot restore --no-lease`.
    """

    code = "too-few-witnesses"
    exit_code = ExitCode.REFUSED


class LeaseHeldError(CwError):
    """Another start or restore of job {job} holds its lease, and may be running.

    Fix: `cw-snapshot stop {job}` ends it. If its nodes are dead, try again when the lease has run out.
    """

    code = "lease-held"
    exit_code = ExitCode.REFUSED


class NoLeaseError(CwError):
    """The witnesses know no lease of incarnation {incarnation} of job {job}.

    Fix: make sure that its silent nodes are dead, and name each with --assume-dead NODE.
    """

    code = "no-lease"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True, slots=True)
class LeaseStatus:
    """What a majority of witnesses says of a lease. Only trees that are known to be guarded are listed."""

    incarnation: int
    term: timedelta
    left: dict[int, float]
    """Seconds that each tree may live without another renewal; 0 if its lease has run out."""
    silent_for: dict[int, float]
    silent_witnesses: list[str]
    """Those that had not answered when the majority had. They may just be slower."""
    started: str = ""
    """As in the incarnation's `ClusterJob`. It tells apart two runs with the same number."""
    nodes: dict[int, str] = field(default_factory=dict)
    """Where each tree was last heard from."""


def lease_status(job_id: str, cluster: Cluster) -> LeaseStatus | None:
    """The job's newest lease; None if it has none, or no majority answers. Proves nothing: see `fence`."""
    with suppress(NoMajorityError), quorum_of(job_id, cluster) as panel:
        heard = _read_quorum(panel)
        if (lease := _newest(heard)) and not _is_void(lease, heard):
            return _status(lease, heard)
    return None


def fence(job_id: str, incarnation: int, cluster: Cluster) -> LeaseStatus:
    """Stop the renewals of this incarnation and all before it, for good. Each listed tree is dead `left`
    seconds after this returns, wherever it is. Idempotent.

    :raises NoMajorityError, NoLeaseError: nothing is proven.
    """
    with quorum_of(job_id, cluster) as panel:
        heard = _read_quorum(panel)
        if (lease := _newest(heard, incarnation)) is None or _is_void(lease, heard):
            raise NoLeaseError(job=job_id, incarnation=incarnation)
        return _status(lease, panel.ask(lease.witnesses, {"fence": lease.serial}))


def add_lease(jobs: ClusterJobStore, job: ClusterJob, cluster: Cluster, term: timedelta) -> None:
    """Give a running job a lease. If it has one, that keeps its term, and witnesses that were away learn it.

    :raises CwError: the job runs on. Some trees may have guards, but they prove nothing; call again.
    """
    with quorum_of(job.id, cluster) as panel:
        if job.lease:
            if lease := _lease_of_job(job, _read_quorum(panel)):
                panel.ask(lease.witnesses, {"admit": asdict(lease), "gone": []})
                panel.wait_for_rest(_STRAGGLER_TIMEOUT)
            return
        check_term(cluster, term)
        with jobs.lock(job.id):
            now = jobs.find(job.id)
            if now is None or replace(now, lease=0) != job or jobs.open_migration(job.id):
                raise BusyError(job=job.id)
            lease = _lease_of_job(job, _read_quorum(panel)) or acquire(panel, job, term)
            _start_guards(panel, lease, job, new=False)
            jobs.update(job, lease=lease.term)


def check_term(cluster: Cluster, term: timedelta) -> None:
    """:raises UsageError, TooFewWitnessesError: there can be no such lease."""
    if not SHORTEST_TERM <= term.total_seconds() <= LONGEST_TERM:
        raise UsageError(what=f"the term of a lease must be from {SHORTEST_TERM:g}s to {LONGEST_TERM:g}s")
    if len(cluster.witnesses) < _FEWEST_WITNESSES:
        raise TooFewWitnessesError(witnesses=", ".join(cluster.witnesses))


@contextmanager
def leased_start(job: ClusterJob, awake: Cluster, term: timedelta | None) -> Iterator[None]:
    """Around the start of a job's trees: get the lease first, and guard them afterwards."""
    if not term:
        void_leases(job.id, awake)
        yield
        return
    with quorum_of(job.id, awake) as panel:
        lease = acquire(panel, job, term)
        yield
        _start_guards(panel, lease, job, new=True)


def acquire(
    panel: Quorum, job: ClusterJob, term: timedelta, *, restore: str = "", dead: Collection[str] = ()
) -> Lease:
    """Have a majority admit a new lease.

    :param restore: the operation that asks, if it guards every tree before that runs.
    :param dead: nodes on which earlier incarnations are known to have ended.
    :raises NoMajorityError, LeaseHeldError: they did not.
    """
    check_term(panel.cluster, term)
    witnesses = dict(panel.cluster.witnesses)
    heard = panel.ask(witnesses, {})
    gone = _ended_guards(panel, heard, job.incarnation, restore, dead)
    seen = max(serial for one in heard.values() for serial in (one.book.fenced, *one.ages))
    # The date only helps to order leases whose witnesses differ; the random part, those of two commands.
    serial = max(seen + 1, time.time_ns()) + secrets.randbelow(1 << 24)
    seconds, key = term.total_seconds(), secrets.token_hex(32)
    lease = Lease(
        job.id, serial, job.incarnation, job.started, len(job.nodes), seconds, witnesses, key, bool(restore)
    )
    try:
        _admit(panel, lease, gone)
    except CwError:
        withdraw(panel, lease)
        raise
    return lease


def withdraw(panel: Quorum, lease: Lease) -> None:
    """Take back the lease of a failed operation, as far as the witnesses answer."""
    with suppress(NoMajorityError):
        panel.ask(lease.witnesses, {"withdraw": lease.serial})
        panel.wait_for_rest(_STRAGGLER_TIMEOUT)


def void_leases(job_id: str, awake: Cluster) -> None:
    """A job begins without a lease: one that an earlier run has left must not pass for its own.

    :param awake: the nodes that have just answered.
    """
    if len(awake.witnesses) >= _FEWEST_WITNESSES:
        with quorum_of(job_id, awake) as panel:
            panel.send({node: at for node, at in awake.witnesses.items() if node in awake.nodes}, {"void": 1})
            panel.wait_for_rest(_VOID_TIMEOUT)


def _admit(panel: Quorum, lease: Lease, gone: Collection[str] = ()) -> None:
    def agrees(book: LeaseState) -> bool:
        return book.current is not None and book.current.key == lease.key

    heard = panel.ask(lease.witnesses, {"admit": asdict(lease), "gone": list(gone)}, agrees)
    if sum(agrees(one.book) for one in heard.values()) < majority(lease.witnesses):
        raise LeaseHeldError(job=lease.job)


def _start_guards(panel: Quorum, lease: Lease, job: ClusterJob, *, new: bool) -> None:
    _admit(panel, lease)  # an earlier command may have died when only one witness knew it
    question = {"lease": asdict(lease), "new": new}
    with panel.cluster.connect(job.nodes) as clients:
        calls = {
            tree: partial(
                clients[node].ask, "guard", {**question, "tree": tree}, CALL_TIMEOUT + FIRST_GRANT_TIMEOUT
            )
            for tree, node in enumerate(job.nodes)
        }
        answers_of(ask_all(calls))
    _admit(panel, replace(lease, complete=True))
    panel.wait_for_rest(_STRAGGLER_TIMEOUT)


def _ended_guards(
    panel: Quorum, heard: _Replies, incarnation: int, restore: str, dead: Collection[str]
) -> set[str]:
    """The guards of earlier leases whose trees have ended. The nodes are asked after the witnesses, so a
    guard that has begun meanwhile is not among them.

    :raises LeaseHeldError: another may still run.
    """
    holders = {guard: holder for one in heard.values() for guard, holder in one.book.holders.items()}
    live = {
        guard: left
        for one in heard.values()
        for guard, left in one.book.seconds_left(one.silence).items()
        if left
    }
    fenced = max(one.book.fenced for one in heard.values())
    # What the caller knows of a node says nothing about a rival's restore there.
    rivals = {
        lease.serial
        for one in heard.values()
        for lease in one.book.leases
        if lease.incarnation >= incarnation and lease.serial > fenced
    }
    gone = {guard for guard, held in holders.items() if held.node in dead and held.serial not in rivals}
    asked = panel.cluster.only(holders[guard].node for guard in live.keys() - gone)
    with asked.connect(list(asked.nodes)) as clients:
        answers = ask_all({node: partial(client.describe, panel.job) for node, client in clients.items()})
    for node, facts in answers.items():
        if not (isinstance(facts, CwError) or facts.running_trees or set(facts.restores) - {restore}):
            gone |= {guard for guard, held in holders.items() if held.node == node}
    if others := live.keys() - gone:
        evidence = [f"tree {holders[g].tree} on {holders[g].node}: {live[g]:.0f} s left" for g in others]
        raise LeaseHeldError(job=panel.job, evidence=sorted(evidence))
    return gone


def _read_quorum(panel: Quorum) -> _Replies:
    """Hear a majority of the newest lease's own witnesses; the cluster file only leads us to them."""
    heard = panel.ask(panel.cluster.witnesses, {})
    lease = _newest(heard) or _newest(panel.wait_for_rest(_STRAGGLER_TIMEOUT / 4))
    if lease and lease.witnesses.keys() != panel.cluster.witnesses.keys():
        return panel.ask(lease.witnesses, {})
    return heard


def _newest(heard: _Replies, incarnation: int | None = None) -> Lease | None:
    known = [
        each for one in heard.values() for each in one.book.leases if incarnation in (None, each.incarnation)
    ]
    return max(known, key=lambda lease: (lease.serial, lease.complete), default=None)


def _lease_of_job(job: ClusterJob, heard: _Replies) -> Lease | None:
    lease = _newest(heard, job.incarnation)
    if lease is None or any(one.book.fenced >= lease.serial for one in heard.values()):
        return None
    return lease if lease.started == job.started else None


def _is_void(lease: Lease, heard: _Replies) -> bool:
    return any(one.book.void and lease.serial in one.ages for one in heard.values())


def _status(lease: Lease, heard: _Replies) -> LeaseStatus:
    grants = [
        (one.silence[guard], holder)
        for one in heard.values()
        for guard, holder in one.book.holders.items()
        if holder.serial <= lease.serial
    ]
    # A tree that no witness has heard from yet gets a term from the lease's beginning.
    age = max(one.ages.get(lease.serial, 0) for one in heard.values())
    trees = range(lease.trees if lease.complete else 0)
    silent_for, left, nodes = dict.fromkeys(trees, age), dict.fromkeys(trees, remaining(lease.term, age)), {}
    for silence, holder in sorted(grants, key=lambda grant: -grant[0]):
        if holder.tree in trees:
            left[holder.tree] = max(left[holder.tree], remaining(holder.term, silence))
            if holder.serial == lease.serial:
                silent_for[holder.tree], nodes[holder.tree] = silence, holder.node
    unheard = [node for node in lease.witnesses if node not in heard]
    term = timedelta(seconds=lease.term)
    return LeaseStatus(lease.incarnation, term, left, silent_for, unheard, lease.started, nodes)
