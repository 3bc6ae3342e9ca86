"""Give a job a lease, and use it to prove that trees on silent nodes are dead (docs/internals/leases.md).

A lease lets a tree run only while a majority of witnesses (agents) renews it. A guard beside each tree asks
for the renewals, and kills the tree when a term has passed without one.

Each newer lease of a job has a higher `serial`. A witness can be asked to:

- `admit` a lease, and so renew it from now on. `gone` names the earlier guards that it need not wait for;
- `fence` a serial: stop renewing that lease and all before it, for good;
- `withdraw` a lease: forget it, because the operation that acquired it has failed;
- `void` the leases: note that the job has since started without one, so that they prove nothing;
- change nothing (`{}`).

A job that already runs gets a lease in three steps: the witnesses admit the lease, each tree gets a guard,
and the lease is marked complete. Until then the lease proves nothing, and each step can be repeated.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_all, ask_each
from cw_snapshot.coordinator.cluster.lease_quorum import NoMajorityError, Quorum, quorum_of
from cw_snapshot.coordinator.cluster.lease_replies import LeaseStatus as LeaseStatus
from cw_snapshot.coordinator.cluster.lease_replies import (
    Replies,
    combined_status,
    is_void,
    lease_of_job,
    leases_in,
    newest_lease,
)
from cw_snapshot.coordinator.cluster.witness_choice import for_new_lease, with_witnesses_of
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.lease_guard_start import FIRST_GRANT_TIMEOUT
from cw_snapshot.coordinator.protocol.lease_rules import (
    LONGEST_TERM,
    SHORTEST_TERM,
    Lease,
    majority,
)
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.records import lease_json
from cw_snapshot.coordinator.protocol.messages.topics import ANY_LEASE, GuardQuestion, LeaseChange
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.errors import CwError, ExitCode, UsageError
from cw_snapshot.errors.handling import Blame, Retry

_log = logging.getLogger(__name__)
NO_LEASE = "lease-lost"
"""The code of the finding in the record of a job that a recovery could not give a lease again."""
_FEWEST_WITNESSES = 3
_SERIAL_JITTER = 1 << 24
_KEY_BYTES = 32
_PROBE_TIMEOUT = timedelta(seconds=5)
_VOID_TIMEOUT = timedelta(seconds=2)
_STRAGGLER_TIMEOUT = timedelta(seconds=0.2)
_CATCH_UP_TIMEOUT = timedelta(seconds=3)
"""How long a witness that may have missed a lease gets to answer. It may have just started."""


class TooFewWitnessesError(CwError):
    """A lease needs at least 3 witnesses, or one dead node would end the job; the cluster has {witnesses}.

    Fix: add nodes to the cluster file, and to its `witnesses`. A witness needs only an agent. To restore a
    snapshot without its lease: `cw-snapshot restore --no-lease`.
    """

    code = "too-few-witnesses"
    exit_code = ExitCode.REFUSED


class LeaseHeldError(CwError):
    """Another start or restore of job {job} holds the job's lease, and may be running.

    Fix: `cw-snapshot stop {job}` ends that copy of the job. If that copy's nodes are dead, try again when the
    lease has run out.
    """

    code = "lease-held"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.JOB


class NoLeaseError(CwError):
    """The witnesses have no lease on record for incarnation {incarnation} of job {job}. So they can't prove
    that the job has ended on nodes that don't answer.

    Fix: make sure that those nodes are dead. Then repeat the command with --assume-dead NODE for each dead
    node.
    """

    code = "no-lease"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.JOB


def lease_status(job_id: str, cluster: Cluster, incarnation: int | None = None) -> LeaseStatus | None:
    """Ask the witnesses how long each tree has left on the job's newest lease. Return None if the job has no
    lease, or no majority answers.

    The lease may still be renewed, so this does not prove that a tree is dead. :func:`fence`, which stops the
    renewals, does.

    :param incarnation: only its leases count.
    """
    with dropping(NoMajorityError), quorum_of(job_id, cluster) as quorum:
        replies = _read_quorum(quorum)
        lease = newest_lease(replies, incarnation)
        if lease and not is_void(lease, replies):
            return combined_status(lease, replies)
    return None


def fence(job_id: str, incarnation: int, cluster: Cluster, started: str = "") -> LeaseStatus:
    """Make the witnesses stop renewing the leases of this incarnation and all before it, for good.

    The result gives each tree's remaining seconds (`left`): that long after this returns, the tree is dead,
    wherever it is. The call may be repeated.

    :param started: when that incarnation began. A later run under the same id may have its number.
    :raises NoMajorityError, NoLeaseError: no tree is proven dead.
    """
    with quorum_of(job_id, cluster) as quorum:
        replies = _read_quorum(quorum)
        lease = newest_lease(replies, incarnation)
        if lease is None or is_void(lease, replies):
            raise NoLeaseError(job=job_id, incarnation=incarnation)
        if started not in ("", lease.started):  # the lease is another run's, which fencing would kill
            raise NoLeaseError(job=job_id, incarnation=incarnation)
        return combined_status(lease, quorum.ask(lease.witnesses, {"fence": lease.serial}))


def add_lease(
    jobs: ClusterJobStore,
    job: ClusterJob,
    cluster: Cluster,
    term: timedelta,
    settings: Settings | None = None,
) -> None:
    """Give a running job a lease. If it has one already, keep that, and send it to witnesses that have missed
    it.

    :param settings: they name the cluster's store, which has the witnesses of new leases.
    :raises CwError: that failed, and the job runs on. Some trees may have got lease guards, but the lease
        can't yet prove a tree dead; call again.
    """
    if job.lease:
        send_missed_lease(job, cluster)
        return
    check_term(cluster, term)
    witnesses = job.witnesses
    # Guards that an earlier attempt has started need the same witnesses. Without a majority they die anyway.
    if not witnesses or len(_answering(cluster.only(witnesses))) < majority(witnesses):
        witnesses = for_new_lease(job, cluster, settings, partial(_answering, cluster))
    with jobs.lock(job.id):
        current = jobs.find(job.id)
        has_changed = current is None or replace(current, lease=0) != job
        if has_changed or jobs.open_migration(job.id):
            raise BusyError(job=job.id)
        if witnesses != job.witnesses:
            job = jobs.update(job, witnesses=witnesses)
        with quorum_of(job.id, with_witnesses_of(job, cluster)) as quorum:
            lease = lease_of_job(job, _read_quorum(quorum))  # an earlier attempt may have acquired it
            if lease is None:
                lease = acquire(quorum, job, term)
            start_guards(quorum, lease, job, new=False)
        findings = [finding for finding in job.start_findings if finding.get("code") != NO_LEASE]
        jobs.update(job, lease=lease.term, start_findings=findings)


def send_missed_lease(job: ClusterJob, cluster: Cluster) -> list[str]:
    """Send a job's lease to the witnesses that were away when it began. Return those that have admitted it.

    If such a witness has restarted, it would first wait one term for the guards of the previous lease to end.
    So it is told that they have ended; `lease_rules.py` says why that is safe.

    :raises NoMajorityError: nothing was sent.
    """
    with quorum_of(job.id, with_witnesses_of(job, cluster)) as quorum:
        lease = lease_of_job(job, _read_quorum(quorum))
        if lease is None:
            return []
        replies = quorum.wait_for_rest(_CATCH_UP_TIMEOUT)
        lagging = {
            node: address
            for node, address in lease.witnesses.items()
            if node in replies and not replies[node].book.renews(lease)
        }
        if not lagging or is_void(lease, replies):
            return []
        earlier_guards = {guard for node in lagging for guard in replies[node].book.guards_before(lease)}
        ended_guards: set[str] = set()
        if earlier_guards:
            are_proven_ended = _fence_earlier(quorum, lease, replies)
            if are_proven_ended:
                ended_guards = earlier_guards
        quorum.send(lagging, {"admit": lease_json(lease), "gone": sorted(ended_guards)})
        answers = quorum.wait_for_rest(_CATCH_UP_TIMEOUT)
    admitted = [node for node, reply in answers.items() if reply.book.renews(lease)]
    _log.info("job %s: %s lacked its lease, and %s admitted it", job.id, list(lagging), admitted)
    return admitted


def _fence_earlier(quorum: Quorum, lease: Lease, replies: Replies) -> bool:
    """Fence the leases before this one. Return whether that proves that their guards have ended."""
    needed = majority(lease.witnesses)
    # A lease that only a minority has admitted may have lost against one that runs, which must go on.
    if sum(reply.book.renews(lease) for reply in replies.values()) < needed:
        return False
    fenced = quorum.ask(lease.witnesses, {"fence": lease.serial - 1}, lambda state: state.renews_only(lease))
    return sum(reply.book.renews_only(lease) for reply in fenced.values()) >= needed


def _answering(cluster: Cluster) -> list[str]:
    with cluster.connect(list(cluster.nodes)) as clients:
        answers = ask_all(
            {node: client.describe_call("", _PROBE_TIMEOUT) for node, client in clients.items()}
        )
    return [node for node, answer in answers.items() if not isinstance(answer, CwError)]


def check_term(cluster: Cluster, term: timedelta) -> None:
    """Check that the cluster can give a lease that lasts for `term` after each renewal.

    :raises UsageError, TooFewWitnessesError: the term is out of range, or there are too few witnesses.
    """
    if not SHORTEST_TERM <= term.total_seconds() <= LONGEST_TERM:
        raise UsageError(what=f"the term of a lease must be from {SHORTEST_TERM:g}s to {LONGEST_TERM:g}s")
    if len(cluster.witnesses) < _FEWEST_WITNESSES:
        raise TooFewWitnessesError(witnesses=", ".join(cluster.witnesses))


@contextmanager
def leased_start(
    job: ClusterJob, awake: Cluster, term: timedelta | None, confirm: Callable[[], object] | None = None
) -> Iterator[None]:
    """Wrap the start of a job's trees: acquire the lease before, and start their lease guards after.

    :param confirm: as for :func:`void_leases`.
    """
    if not term:
        void_leases(job.id, awake, confirm)
        yield
        return
    with quorum_of(job.id, awake) as quorum:
        lease = acquire(quorum, job, term)
        yield
        start_guards(quorum, lease, job, new=True)


def acquire(
    quorum: Quorum, job: ClusterJob, term: timedelta, *, restore: str = "", dead: Collection[str] = ()
) -> Lease:
    """Create a lease for a job, and have a majority of the witnesses accept it.

    :param restore: the id of the restore that asks. A restore starts every tree's lease guard before the tree
        runs, so its lease covers all trees from the beginning.
    :param dead: nodes on which earlier incarnations are known to have ended.
    :raises NoMajorityError, LeaseHeldError: no majority has accepted the lease.
    """
    check_term(quorum.cluster, term)
    witnesses = dict(quorum.cluster.witnesses)
    replies = quorum.ask(witnesses, {})
    ended_guards = _ended_guards(quorum, replies, job.incarnation, restore, dead)

    highest_serial = max(serial for reply in replies.values() for serial in (reply.book.fenced, *reply.ages))
    # The clock only helps to order leases whose witnesses differ. The random part keeps apart the serials
    # of two commands that run at once.
    serial = max(highest_serial + 1, runtime.time_ns()) + runtime.random().randrange(_SERIAL_JITTER)
    lease = Lease(
        job=job.id,
        serial=serial,
        incarnation=job.incarnation,
        started=job.started,
        trees=len(job.nodes),
        term=term.total_seconds(),
        witnesses=witnesses,
        key=runtime.token_hex(_KEY_BYTES),
        complete=bool(restore),
    )
    try:
        _admit(quorum, lease, ended_guards)
    except CwError:
        withdraw(quorum, lease)
        raise
    return lease


def withdraw(quorum: Quorum, lease: Lease) -> None:
    """Tell the witnesses to drop the lease that a failed operation had acquired. It is no error if they do
    not answer.

    No tree of that lease may run: the witnesses would renew the lease before it again, unless that is fenced.
    """
    with dropping(NoMajorityError):
        quorum.ask(lease.witnesses, {"withdraw": lease.serial})
        quorum.wait_for_rest(_STRAGGLER_TIMEOUT)


def void_leases(job_id: str, awake: Cluster, confirm: Callable[[], object] | None = None) -> None:
    """Tell the witnesses that a job now starts without a lease, so that the lease of an earlier run under the
    same job id is not mistaken for the new run's.

    :param awake: the nodes that have just answered; only witnesses among them are told.
    :param confirm: raises if the caller has lost a hold on the job that can expire. Only the leases from
        before that call are voided, so never that of the caller's successor.
    """
    if len(awake.witnesses) < _FEWEST_WITNESSES:
        return
    witnesses = {node: address for node, address in awake.witnesses.items() if node in awake.nodes}
    newest_serial = ANY_LEASE
    with quorum_of(job_id, awake) as quorum:
        if confirm:
            quorum.send(witnesses, {})
            lease = newest_lease(quorum.wait_for_rest(_VOID_TIMEOUT))
            if lease is None:
                return
            confirm()
            newest_serial = lease.serial
        quorum.send(witnesses, {"void": newest_serial})
        quorum.wait_for_rest(_VOID_TIMEOUT)


def _admit(quorum: Quorum, lease: Lease, gone: Collection[str] = ()) -> None:
    question = LeaseChange(admit=lease_json(lease), gone=list(gone))
    replies = quorum.ask(lease.witnesses, question, lambda state: state.renews(lease))
    if sum(reply.book.renews(lease) for reply in replies.values()) < majority(lease.witnesses):
        raise LeaseHeldError(job=lease.job)


def start_guards(
    quorum: Quorum, lease: Lease, job: ClusterJob, *, new: bool, for_standby: bool = False
) -> None:
    """Give each running tree of a job its lease guard, and then mark the lease as complete. May be repeated.

    :param new: the trees have just been started, so it is no error if one has ended already.
    :param for_standby: the job's containers have asked for the lease themselves.
    """
    _admit(quorum, lease)  # an earlier command may have died when only one witness knew it

    with quorum.cluster.connect(job.nodes) as clients:
        question = GuardQuestion(lease=lease_json(lease), new=new, tree=0, for_standby=for_standby)
        questions = {tree: (clients[node], question | {"tree": tree}) for tree, node in enumerate(job.nodes)}
        answers_of(ask_each(topics.GUARD, questions, CALL_TIMEOUT + FIRST_GRANT_TIMEOUT))
    _admit(quorum, replace(lease, complete=True))
    quorum.wait_for_rest(_STRAGGLER_TIMEOUT)


def _vacant_nodes(quorum: Quorum, nodes: Collection[str], own_restore: str) -> set[str]:
    """Return those of these nodes that say that they have no tree of the job, and no other restore of it."""
    cluster = quorum.cluster.only(nodes)
    with cluster.connect(list(cluster.nodes)) as clients:
        answers = ask_all({node: client.describe_call(quorum.job) for node, client in clients.items()})
    vacant = set()
    for node, facts in answers.items():
        if isinstance(facts, CwError):
            continue
        runs = facts.running_trees or quorum.job in facts.running_jobs
        other_restores = set(facts.restores) - {own_restore}
        if not runs and not other_restores:
            vacant.add(node)
    return vacant


def _ended_guards(
    quorum: Quorum, replies: Replies, incarnation: int, restore: str, dead: Collection[str]
) -> set[str]:
    """Return the ids of the lease guards of the job's earlier leases whose trees have ended.

    The witnesses name the guards first, and the nodes are asked about their trees afterwards. So a guard that
    starts in between is not mistaken for an ended one.

    :raises LeaseHeldError: the tree of another guard may still run.
    """
    holders = {guard: holder for reply in replies.values() for guard, holder in reply.book.holders.items()}
    time_left: dict[str, float] = {}
    for reply in replies.values():
        seconds_by_guard = reply.book.seconds_left(reply.silence)
        time_left |= {guard: seconds for guard, seconds in seconds_by_guard.items() if seconds}

    fenced_serial = max(reply.book.fenced for reply in replies.values())
    # `dead` is about earlier incarnations. It says nothing about a rival command's restore on those nodes.
    rival_serials = {
        lease.serial
        for lease in leases_in(replies)
        if lease.incarnation >= incarnation and lease.serial > fenced_serial
    }
    ended_guards = {
        guard
        for guard, holder in holders.items()
        if holder.node in dead and holder.serial not in rival_serials
    }
    vacant = _vacant_nodes(
        quorum, [holders[guard].node for guard in time_left.keys() - ended_guards], restore
    )
    ended_guards |= {guard for guard, holder in holders.items() if holder.node in vacant}

    live_guards = time_left.keys() - ended_guards
    if live_guards:
        evidence = [
            f"tree {holders[guard].tree} on {holders[guard].node}: {time_left[guard]:.0f} s left of its lease"
            for guard in live_guards
        ]
        raise LeaseHeldError(job=quorum.job, evidence=sorted(evidence))
    return ended_guards


def _read_quorum(quorum: Quorum) -> Replies:
    """Return replies from a majority of the newest lease's witnesses, which may differ from those in the
    cluster file.
    """
    replies = quorum.ask(quorum.cluster.witnesses, {})
    lease = newest_lease(replies)
    if lease is None:  # a slower witness may know one
        lease = newest_lease(quorum.wait_for_rest(_STRAGGLER_TIMEOUT / 4))
    if lease and lease.witnesses.keys() != quorum.cluster.witnesses.keys():
        return quorum.ask(lease.witnesses, {})
    return replies
