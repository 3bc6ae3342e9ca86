"""Handles a standby's `begin` request, sent when its container starts: restore the job from a snapshot, or
let it start from the beginning.

If the job has several containers, the standby of tree 0 decides which. Each other standby waits until its
tree is restored or it is told to start. Meanwhile a migration may bring any of them its tree.

The deciding standby repeats these steps until the job runs (docs/internals/standby.md):

1. `_Attempts._gather` finds a waiting standby for each tree, and checks that the job runs nowhere else. A
   spare, whose --node-rank is beyond the job's trees, may stand in for a lost container, even for tree 0's.
2. `_resume_or_start` restores the newest snapshot that works, or else starts the command.

In two cases step 2 may only restore. One is a rollback, in which containers have outlived their trees
(`caller.stayed`, with --stay). The other is a pod that our webhook has wrapped (`request.run`): only our
driver on its node starts that from the beginning.
"""

from __future__ import annotations

import itertools
import os
import select
import signal
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.cluster.loss.silence import SilentNodes
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.dataplane.cache.agent_cache import AgentCache
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.operations.executor import NoProgress
from cw_snapshot.coordinator.operations.executor_choice import executor_on
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.operations.restore import restore
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.mirror import mirror_budget
from cw_snapshot.coordinator.protocol.messages.same_step import with_same_step
from cw_snapshot.coordinator.protocol.wire.remote_errors import RemoteError, error_document
from cw_snapshot.coordinator.records.jobs import start_findings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.jobs.local import now_text
from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.recovery.resume.attempts import (
    NotResumedError,
    ResumeResult,
    resume,
)
from cw_snapshot.coordinator.recovery.silence_watch import assuming_dead
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.coordinator.schedulers.node_lines import error_text, merge_lines
from cw_snapshot.coordinator.standby.admission import admit, admit_to_snapshots, findings_of
from cw_snapshot.coordinator.standby.client import StandbyClient, send
from cw_snapshot.coordinator.standby.first_start import gets_hook, gpu_choice, start_command, with_its_mirror
from cw_snapshot.coordinator.standby.pod_hosts import PodHosts
from cw_snapshot.coordinator.standby.rendezvous import ContainersIncompleteError, gather
from cw_snapshot.coordinator.standby.unchanged.run_notes import RunNotResumedError, restoring
from cw_snapshot.coordinator.standby.waiting.arrival import ArrivalWatch
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Retry
from cw_snapshot.snapshot.network.translation import remembered
from cw_snapshot.snapshot.preflight.job.job_checks import GPU_CODE
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import SnapshotRef

if TYPE_CHECKING:
    from cw_snapshot.coordinator.cluster.leases import LeaseStatus


class ContainerTaintedError(CwError):
    """Every snapshot of job {job} is damaged. The failed restores may have changed this container's files, so
    the job was not started here.

    Fix: start a new container. The new container runs the job from the beginning.
    """

    code = "container-spent"
    exit_code = ExitCode.ABORTED


class SpareCannotStartError(CwError):
    """Job {job} has lost a container and has no snapshot. A spare can't start a rank from the beginning: the
    spare has another command and other variables than that rank.

    Fix: start all the job's containers again.
    """

    code = "spare-cannot-start"
    exit_code = ExitCode.REFUSED


def handle_begin(caller: StandbyClient) -> None:
    """Restore or start the standby's job, and return once it runs.

    :raises CwError: the job could be neither restored nor started.
    """
    deadline = runtime.monotonic() + caller.request.wait.total_seconds()
    runtime.start_thread(_interrupt_on_hangup, caller, name="interrupt on hangup")
    _admit_patiently(caller, deadline)
    caller.standbys.pop_answer(caller.key)  # discard a decision that a dead handler has left unread
    if caller.request.spare:
        wait = _wait_as_spare
    elif caller.tree == 0:
        wait = _coordinate
    else:
        wait = _wait_for_decision

    arrival = ArrivalWatch(caller)
    with caller.standbys.announced(caller.standby), ExitStack() as watching:
        if caller.request.stay:
            # gRPC is slow to import.
            from cw_snapshot.coordinator.standby.waiting.stay import watch_for_loss

            caller.standbys.mark_staying(caller.key, caller.request.trees)
            watching.enter_context(watch_for_loss(caller))
        if caller.stayed:
            arrival.expect()  # so that the standby survives an interrupted restore
            remembered.forget(caller.peer.pid)  # the next tree would inherit the addresses of the last
        wait(caller, arrival, deadline)
    caller.afterwards()  # leads the same-step replay, if `_resume_or_start` has prepared one


def _admit_patiently(caller: StandbyClient, deadline: float) -> None:
    """Wait for the cluster's store if it is away. A refusal would count as a failure of the job."""
    for tries in itertools.count():
        try:
            admit(caller)
            return
        except ClusterStoreUnreachableError as error:
            if runtime.monotonic() > deadline:
                raise
            if tries == 0:
                caller.log(f"waiting: {error_text(error)}")
        runtime.sleep(deadlines.SILENCE.total_seconds())


def _interrupt_on_hangup(caller: StandbyClient) -> None:
    """Send this process SIGTERM when the standby hangs up, to interrupt a restore that nobody waits for."""
    watch = select.poll()
    watch.register(caller.connection, select.POLLRDHUP)
    watch.poll()
    os.kill(os.getpid(), signal.SIGTERM)


def _wait_for_decision(caller: StandbyClient, arrival: ArrivalWatch, deadline: float) -> None:
    """Wait until this tree is restored or migrated here, or tree 0's standby says to start the command."""
    caller.log(
        f"waiting for the other containers of {caller.job}; if the job already runs, waiting to take "
        "over this rank"
    )
    while True:
        answer = caller.standbys.pop_answer(caller.key)
        if answer is not None:
            break
        is_overdue = runtime.monotonic() > deadline and not caller.is_busy()
        if arrival.wait(deadlines.POLL.total_seconds()):
            return
        if is_overdue:
            why = [
                "rank 0's container has not decided within --wait whether to start or restore the "
                "job; see its log"
            ]
            raise ContainersIncompleteError(job=caller.job, trees=caller.request.trees, evidence=why)

    if "error" in answer:
        raise RemoteError(answer["error"], "container 0")
    early = answer.get("connects_early", False)
    hook = answer.get("same_step", False)
    mirror = answer.get("mirror", 0)
    gpu = answer.get("gpu", {}) if caller.request.gpu else {}
    start_command(caller, answer["why"], answer["incarnation"], gpu, early=early, hook=hook, mirror=mirror)


def _coordinate(caller: StandbyClient, arrival: ArrivalWatch, deadline: float) -> None:
    """As the standby of tree 0, try again and again to restore or start the job, unless a tree arrives."""
    attempts = _Attempts(caller)
    started_at = runtime.monotonic()
    pause = 0.0
    # Like a spare, a standby that has stayed expects a tree already, and need not notice its arrival at once.
    interval = deadlines.SPARE_POLL if caller.stayed else deadlines.POLL
    while not arrival.wait(pause, interval):
        answer = caller.standbys.pop_answer(caller.key) or {}
        if "error" in answer:
            raise RemoteError(answer["error"], caller.node)
        job_runs = attempts.try_once(
            is_last=lambda: runtime.monotonic() > deadline and not arrival.is_under_way()
        )
        if job_runs:
            return
        pause = _pause(started_at)


def _wait_as_spare(caller: StandbyClient, arrival: ArrivalWatch, deadline: float) -> None:
    """Wait for any tree while the job lives. If the job's other containers wait for a restore, and that of
    tree 0 is lost, take its place.
    """
    # gRPC is slow to import.
    from cw_snapshot.coordinator.standby.waiting.spare import ObservedJobState, SpareWatch

    why = f"--node-rank {caller.request.tree} is not below --nnodes {caller.request.trees}"
    caller.log(f"waiting as a spare for any container of {caller.job}, because {why}")
    arrival.expect()
    watch = SpareWatch(caller, deadline)
    attempts = _Attempts(caller)
    pause = 0.0
    while not arrival.wait(pause, deadlines.SPARE_POLL):
        job_state = watch.look(pause)
        if job_state is ObservedJobState.LACKS_FIRST:
            if watch.may_lead:
                job_runs = attempts.try_once(is_last=lambda: False)
                if job_runs:
                    return
        elif job_state is ObservedJobState.ENDED and not arrival.is_under_way():
            caller.log(f"{caller.job} has ended, and has not needed this spare")
            send(caller.connection, "refused 0")
            return
        elif job_state is ObservedJobState.RUNS:
            attempts = _Attempts(caller)
        pause = _pause(watch.since)


def _pause(since: float) -> float:
    # At random, so that two rivals don't step back for each other for ever.
    return deadlines.container_poll_seconds(runtime.monotonic() - since) * runtime.random().uniform(0.5, 1.5)


class _Attempts:
    """The attempts of tree 0's standby, or of a spare in its place, to start or restore the job."""

    def __init__(self, caller: StandbyClient) -> None:
        self._caller = caller
        self._logged = ""
        self._rolls_back = False
        """Whether some of the containers have run the job, so that it must not start from the beginning."""
        self._silence = SilentNodes(min(deadlines.GONE, caller.request.wait / 4).total_seconds())
        self._down_since: float | None = None
        """Since when no node has run the job, on the monotonic clock."""
        self._unproven: list[str] = []
        """The nodes that the last attempt has counted as dead only because they are silent."""
        self._unused_incarnation = 0
        """An incarnation above those on all nodes, if the last attempt has learnt one; otherwise 0."""

    def try_once(self, is_last: Callable[[], bool]) -> bool:
        """Try once, and return whether the job runs in this standby's container now.

        :param is_last: says whether to give up even at a temporary error.
        """
        caller = self._caller
        standbys = list[Standby]()
        spares = list[Standby]()
        try:
            first = replace(caller.standby, tree=0, deciding=True)
            with caller.standbys.announced(first):
                standbys, spares, silent = self._gather(first)
                is_rollback = caller.request.stay and (self._rolls_back or bool(caller.stayed))
                _resume_or_start(
                    caller,
                    standbys,
                    spares,
                    silent,
                    is_rollback=is_rollback,
                    unproven=self._unproven,
                    least_incarnation=self._unused_incarnation,
                )
                return True
        except CwError as error:
            if error.code in ("job-runs", "cluster-job-runs"):
                self._down_since = None
            if error.retry != Retry.LATER or is_last():
                with dropping(CwError):
                    _send_decision(caller, [*standbys, *spares], error=error_document(error))
                raise
            nodes = error.evidence if error.code in ("nodes-may-run-job", "pod-node-silent") else []
            line = " ".join(["waiting:", error.message, *nodes])
            if line != self._logged:
                caller.log(line)
            self._logged = line
            return False

    def _gather(self, first: Standby) -> tuple[list[Standby], list[Standby], list[str]]:
        """Return the waiting standby of each of the job's trees, from all nodes, the other spares, and the
        unreachable nodes that count as dead. For pods, record the standbys' nodes as the job's hosts.

        Also ends the job's old lease, and sets `_rolls_back`, `_unproven` and `_unused_incarnation`.

        :param first: our own standby, in the role of tree 0.
        :raises CwError: a standby is missing, or the job may still run.
        """
        caller = self._caller
        waiting = caller.standbys.waiting(caller.job)
        caller.records.refuse_if_running(caller.job)
        in_pod = caller.container.namespace and caller.node
        hosts = PodHosts.read(caller.settings, caller.job) if in_pod else None
        self._down_since = self._down_since or runtime.monotonic()
        self._unproven = []
        self._unused_incarnation = 0
        if caller.settings.cluster is None:
            standbys, spares = self._choose(first, waiting, silent=[])
            return standbys, spares, []
        from cw_snapshot.coordinator.standby import container_lease, peers  # gRPC is slow to import

        # If standbys were missing at the last attempt, ask only for those first. That is cheaper than reading
        # the lease, which lists every tree.
        if caller.late_trees:
            from cw_snapshot.coordinator.standby.waiting.stay import require_late_standbys

            require_late_standbys(caller)
        lease = container_lease.read(caller)
        if caller.request.stay:
            # gRPC is slow to import.
            from cw_snapshot.coordinator.standby.waiting.stay import gather_for_rollback

            rollback = gather_for_rollback(caller, lease)
            if rollback:
                standbys, survey = rollback
                self._end_earlier_claims(standbys, survey.silent, hosts, lease)
                self._rolls_back = True
                self._unused_incarnation = survey.unused
                return standbys, [], survey.silent

        # No rollback is under way, so the job goes into new containers.
        others, silent = peers.find_remote_standbys(caller, self._silence, hosts, lease)
        standbys, spares = self._choose(first, [*waiting, *others], silent)
        if _uses_spare(caller, standbys) and not hosts:
            peers.restart_proof(caller, lease).require_for_spare(silent)
        self._end_earlier_claims(standbys, silent, hosts, lease)
        if not (hosts or caller.requires_proof):
            self._unproven = peers.restart_proof(caller).dead_by_silence_alone(silent)
            _log_reliance_on_silence(caller, self._unproven)
        return standbys, spares, silent

    def _choose(
        self, first: Standby, waiting: Sequence[Standby], silent: Sequence[str]
    ) -> tuple[list[Standby], list[Standby]]:
        """Return the standby of each of the job's trees, and the other spares."""
        lost = self._lost(silent)
        if self._caller.request.spare and 0 not in lost:
            why = ["rank 0 has no containers"]
            raise ContainersIncompleteError(job=self._caller.job, trees=first.trees, evidence=why)
        standbys = gather(first, waiting, lost)
        own_spares = (
            standby for standby in waiting if standby.spare and standby.target.owner == first.target.owner
        )
        return standbys, [standby for standby in own_spares if standby not in standbys]

    def _end_earlier_claims(
        self,
        standbys: Sequence[Standby],
        silent: Sequence[str],
        hosts: PodHosts | None,
        lease: LeaseStatus | None,
    ) -> None:
        """Take the job from its earlier containers: write its pods' new nodes, and fence its lease."""
        from cw_snapshot.coordinator.standby import container_lease

        caller = self._caller
        if hosts:
            hosts.replace([standby.node for standby in standbys], caller.place)
        if lease:
            container_lease.wait_for_end(caller, lease, silent)

    def _lost(self, dead: Collection[str]) -> Collection[int]:
        """Return the trees that a spare may take: those of dead nodes, and after a while any, since a
        container on a living node may be about to ask again.
        """
        caller = self._caller
        if self._down_since and runtime.monotonic() - self._down_since >= self._silence.patience:
            return range(caller.request.trees)
        record = caller.records.cluster.find(caller.job) if dead else None
        if not record:
            return set()
        return {tree for tree, node in enumerate(record.nodes) if node in dead}


def _log_reliance_on_silence(caller: StandbyClient, unproven: Sequence[str]) -> None:
    """Tell a container without proof of death what it risks. It is a note and no finding, so that
    `strict_start` still accepts the command lines of earlier releases.
    """
    if unproven:
        caller.log(
            f"warning: {nodes_text(unproven)} counts as dead because it is silent. If it is only cut off and "
            f"runs {caller.job}, two copies run until the node answers again; the older copy is then ended"
        )
    caller.log(
        "note: this container counts a node that does not answer as dead, so a job that is only cut "
        "off can run twice; --require-proof or --lease prevents that"
    )


def _leased_start(
    caller: StandbyClient, job: ClusterJob, silent: Sequence[str]
) -> AbstractContextManager[None]:
    if caller.settings.cluster is None:
        return nullcontext()
    from cw_snapshot.coordinator.standby import container_lease  # gRPC is slow to import

    return container_lease.leased_start(caller, job, silent)


def _single_container(caller: StandbyClient) -> ClusterJob:
    """Describe a job of one container for its lease. Such a job has no record in the cluster's store."""
    return ClusterJob(
        caller.job, incarnation=0, nodes=[caller.node], command=caller.request.command, started=now_text()
    )


def _uses_spare(caller: StandbyClient, standbys: Sequence[Standby]) -> bool:
    return caller.request.spare or any(standby.spare for standby in standbys)


def _send_decision(caller: StandbyClient, standbys: Sequence[Standby], **decision: object) -> None:
    """Send a decision to all these standbys but the first, which is our own."""
    others = standbys[1:]
    if others:
        from cw_snapshot.coordinator.standby import peers

        peers.send_decision(caller, others, decision)


def _resume(
    caller: StandbyClient, silent: Sequence[str], bring_back: Callable[[SnapshotRef, Repository], None]
) -> ResumeResult:
    """Restore the newest snapshot that works, from the caches or else from the store."""
    cached = ResumeResult(caller.job)
    if not caller.alone or AgentCache.find(caller.settings.state_dir):
        # gRPC is slow to import.
        from cw_snapshot.coordinator.standby.cached_restore import resume_from_caches

        cached = resume_from_caches(caller, silent, bring_back)
        if cached.snapshot:
            return cached

    store = open_repository(caller.settings)
    admit_to_snapshots(caller, store)
    outcome = resume(
        store,
        caller.job,
        lambda ref: bring_back(ref, store),
        caller.log,
        caller.container.owner,
        is_other_runs=caller.is_other_runs,
    )
    # A start from the beginning would discard the work in a snapshot that only the caches have.
    if cached.failed and not outcome.snapshot:
        advice = "{snapshot}: {message} To go on without that snapshot: `cw-snapshot rm {snapshot}`"
        raise NotResumedError(
            job=caller.job, evidence=[advice.format(**failure) for failure in cached.failed]
        )
    return outcome


def _resume_wrapped_pods(
    caller: StandbyClient, silent: Sequence[str], bring_back: Callable[[SnapshotRef, Repository], None]
) -> ResumeResult:
    """As :func:`_resume`, for wrapped pods. Only their driver starts them from the beginning."""
    with restoring(caller):
        outcome = _resume(caller, silent, bring_back)
        if not outcome.snapshot:
            raise RunNotResumedError(job=caller.job, why=outcome.why)
        return outcome


def _resume_or_start(
    caller: StandbyClient,
    standbys: Sequence[Standby],
    spares: Sequence[Standby],
    silent: Sequence[str],
    *,
    is_rollback: bool,
    unproven: Sequence[str] = (),
    least_incarnation: int = 0,
) -> None:
    """Restore the job, or else start it from the beginning.

    :param silent: the nodes that count as dead; `unproven` has those for which silence is the only reason.
    :param is_rollback: some of the containers have run the job, so it must not start from the beginning.
    :param least_incarnation: a number above the incarnations on all nodes; 0 if they have not been asked.
    """
    # `replacing` records that the unproven nodes were assumed dead. It wraps only the restore or start
    # itself: a container that is stopped while it looks for snapshots has replaced nobody.
    replacing = partial(
        assuming_dead, caller.settings.state_dir, caller.job, caller.container.owner, unproven
    )
    job = caller.job
    settings = caller.settings
    old_record = caller.records.cluster.find(caller.job)
    nodes = [standby.node for standby in standbys]
    targets = [standby.target for standby in standbys]
    dead = [*silent, *(old_record.nodes if old_record else ())]  # nodes may have left the cluster, too
    findings = findings_of(caller, standbys)
    if caller.request.stay:
        from cw_snapshot.coordinator.standby.waiting import stay

        least_incarnation = least_incarnation or stay.unused_incarnation(caller, list(silent))

    def bring_back(ref: SnapshotRef, repository: Repository) -> None:
        # A restore makes the other findings itself, but can't know that a standby lacks --gpu.
        gpu_findings = [finding for finding in findings if finding.code == GPU_CODE]
        request = RestoreRequest(
            ref, caller.request.files, assume_dead=dead, into=targets, findings=gpu_findings
        )
        executor = executor_on(None if caller.alone else nodes, caller.records, settings)
        replay = None
        if is_rollback:
            replay = stay.prepare_replay(caller, repository.read_commit(ref), nodes)
        request = replace(request, least_incarnation=least_incarnation)
        if caller.alone:
            with _leased_start(caller, _single_container(caller), silent), replacing():
                report = restore(request, executor, repository, NoProgress())
        else:
            with replacing():
                report = restore(
                    replace(request, lease=caller.request.lease), executor, repository, NoProgress()
                )
        if replay:
            caller.afterwards = replay.lead
        for line in merge_lines(report.notes):
            caller.log(f"note: {line}")
        caller.warn(report.start_findings)

    resume_job = _resume_wrapped_pods if caller.request.run else _resume
    outcome = resume_job(caller, silent, bring_back)
    if not outcome.snapshot:
        if is_rollback:
            raise stay.NoRollbackError(job=job, why=outcome.why)
        if not outcome.failed and _uses_spare(caller, standbys):
            raise SpareCannotStartError(job=job, evidence=[outcome.why])

    # Tell the spares where the job runs.
    with dropping(CwError):  # a job may end before its spares have seen it run
        _send_decision(caller, [standbys[0], *spares], nodes=sorted(set(nodes)))

    if outcome.snapshot:
        caller.report_restore(str(outcome.snapshot))
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the standby may hang up now
        send(caller.connection, f"restored {job} goes on from {outcome.snapshot}: {outcome.why}")
    elif outcome.failed:
        raise ContainerTaintedError(job=job)
    elif caller.alone:
        with _leased_start(caller, _single_container(caller), silent), replacing():
            start_command(caller, outcome.why, 0, gpu_choice(caller, nodes), early=True, hook=False)
    else:
        # Start a job of several containers from the beginning: record it, tell the others, and start tree 0.
        incarnation = max(old_record.incarnation + 1 if old_record else 0, least_incarnation)
        first_target = targets[0]
        stored_findings = start_findings.to_record(job, findings, strict=settings.strict_start)
        hook = gets_hook(caller, standbys)
        gpu = gpu_choice(caller, nodes)
        record = ClusterJob(
            job,
            incarnation,
            nodes,
            caller.request.command,
            now_text(),
            labels=with_same_step(first_target.labels | gpu, on=hook),
            ends=first_target.ends,
            owner=first_target.owner,
            start_findings=stored_findings,
            kind="containers",
            should_run=True,
        )
        with caller.records.cluster.lock(job), _leased_start(caller, record, silent), replacing():
            mirror = 0
            if hook:
                record = with_its_mirror(caller, standbys, record)
                mirror = mirror_budget(record.labels)
            caller.records.cluster.save(record)
            early = all(standby.connects_early for standby in standbys)
            _send_decision(
                caller,
                standbys,
                why=outcome.why,
                incarnation=incarnation,
                connects_early=early,
                same_step=hook,
                mirror=mirror,
                gpu=gpu,
            )
            start_command(caller, outcome.why, incarnation, gpu, early=early, hook=hook, mirror=mirror)
