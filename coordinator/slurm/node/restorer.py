"""Restores one step of a requeued job into its waiting tasks, or records that all start from the top.

    cw-restorer JOB STEP UID SECONDS

The agent of the step's rank 0 starts this process. The tasks follow the step's outcome in the Slurm job's
record. It goes from `waiting` to `restoring`, and ends as one of:

- `resumed`: all trees run;
- `anew`: no tree runs, and the tasks start their commands from the top, or the job is requeued for that;
- `failed`: the restore has failed but may have left trees running, so the tasks must not start.

That binds only this attempt. The saved step is given up when a task is told to start (`on_begin.py`). If the
attempt ends first, the restorer leaves without an outcome, and the next attempt tries again.

Invariant: the record says `restoring` whenever a tree may run, so nobody is told to start then.
"""

from __future__ import annotations

import logging
import math
import os
import sys
from dataclasses import replace
from datetime import timedelta
from functools import partial
from posixpath import basename
from typing import Literal

from cw_snapshot.coordinator.cluster.agents import Cluster, NoClusterError
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_all
from cw_snapshot.coordinator.cluster.jobs import ClusterJobRunsError
from cw_snapshot.coordinator.cluster.slurm_steps import StepSurvey, survey_steps
from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.config.settings import Settings, load_settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps, raise_descriptor_limit
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.executor import NoProgress
from cw_snapshot.coordinator.operations.failures import (
    RestoreAbortedError,
    RestoreInDoubtError,
    has_lost_node,
    is_out_of_space,
)
from cw_snapshot.coordinator.operations.reports import RestoreReport
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.operations.restore import restore
from cw_snapshot.coordinator.policy.fleet.reasons import OF_OUTPUT
from cw_snapshot.coordinator.policy.jobs.documents import cluster_documents
from cw_snapshot.coordinator.policy.jobs.state import read_stats
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import JobOutcome, OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import (
    LONGEST_UPGRADE,
    RestartFacts,
    StartAnew,
    trial_end,
    why_start_anew,
)
from cw_snapshot.coordinator.protocol.messages.slurm import WrappedTask
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.protocol.wire.remote_errors import RemoteError
from cw_snapshot.coordinator.records import requester
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, JobRecords
from cw_snapshot.coordinator.records.jobs.standbys import TargetContainer
from cw_snapshot.coordinator.records.operation_records import JobBeingRestoredError
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.coordinator.records.protection_switch import WHY_STARTED_ANEW, read_switch
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments, restore_hold
from cw_snapshot.coordinator.records.slurm.fleet_rules import seconds_until_down
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord, passes_over
from cw_snapshot.coordinator.records.slurm.local_tasks import AFRESH
from cw_snapshot.coordinator.records.slurm.record_parts import INHERITED, ProtectedStep, RequeueCause
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.recovery.resume.attempts import NotResumedError
from cw_snapshot.coordinator.recovery.resume.job import Interruption, ResumeOrder, resume_job
from cw_snapshot.coordinator.recovery.resume.sources import AllSnapshots
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.coordinator.slurm.node.allocation import AllocationState, AllocationWatch
from cw_snapshot.coordinator.slurm.node.containers import STARTING
from cw_snapshot.coordinator.slurm.node.exchange import make_room
from cw_snapshot.coordinator.slurm.node.replay import StepReplay, has_plan
from cw_snapshot.coordinator.slurm.rules.old_trees import end_old_trees
from cw_snapshot.coordinator.slurm.rules.other_jobs import as_folders, unrecorded_jobs
from cw_snapshot.coordinator.slurm.rules.steering import requeues_for_disk_space
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.errors.versions import VersionDiffersError
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.files.later.folders import JobFolders
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit

_log = logging.getLogger("cw_snapshot.coordinator.slurm.node.restorer")
_BETWEEN_TRIES = 1.0
_AFTER_FULL_DISK = 10.0
_LONGEST_REASON = 600
_WAITING = ("waiting", AFRESH)
_UPGRADE_NOTED_EVERY = 5.0
"""How often the time for which an upgrade has held up the restore is written into the job's record."""


_CAUSES = {
    RequeueCause.PREEMPTION: OutcomeCause.PREEMPTION,
    RequeueCause.NODE_FAILURE: OutcomeCause.NODE_FAILURE,
    RequeueCause.TIME_LIMIT: OutcomeCause.TIME_LIMIT,
}
_MAY_BE_THE_ALLOCATIONS = (Blame.UNKNOWN, Blame.PERHAPS_SNAPSHOT, Blame.NODE, Blame.OTHER_NODE)


class _ToldToStartError(Exception):
    """Somebody else has decided that the step starts from the top."""


class _AllocationFailedError(Exception):
    """A restore has failed while its tasks or nodes were taken away, so no older snapshot is tried."""


class StepRestorer:
    def __init__(
        self, settings: Settings, documents: SlurmDocuments, record: SlurmJobRecord, step: str
    ) -> None:
        if settings.cluster is None:
            raise NoClusterError()
        self._settings = settings
        self._cluster = Cluster.load(settings.cluster)
        self._jobs = JobRecords.of(settings)
        self._documents = documents
        self._record = record
        self._step = step
        self._has_begun = False
        """Whether the current try has come as far as a restore."""
        self._saved = next(saved for saved in record.steps if saved.id == record.starts[step].id)
        self._may_have_trees = record.starts[step].outcome == "restoring"
        """Whether trees may run already: after a restorer has died, or a restore has lost a node in its last
        phase.
        """
        self._has_met_other_version = False
        """Whether the current try has failed at a node of another version."""
        self._allocation = AllocationWatch(record)
        self._full_nodes: set[str] = set()
        """Those at whose disks the current try has failed."""
        self._lost_seconds = 0.0
        """How much work the resumed step has to repeat."""
        self._logs: dict[str, int] = {}
        """Those of this attempt."""
        self._other_jobs: dict[str, JobFolders] | None = None
        self._replay: StepReplay | None = None
        """Set by a restore that has succeeded."""

    def run(self, seconds: float) -> None:
        """Try until the step is resumed, can't be, or so many seconds are over.

        The time in which nodes of another version refuse us does not count, up to `LONGEST_UPGRADE`. Nor
        does the time for which Slurm has suspended or preempted the job.
        """
        interruption = self._interruption()
        facts = RestartFacts(resume_wait=seconds)
        upgrade_seconds = self._record.starts[self._step].upgrade_seconds
        tried_at = runtime.monotonic()
        while failed := self._try(facts, interruption):
            elapsed = runtime.monotonic() - tried_at
            tried_at += elapsed
            if self._has_met_other_version and upgrade_seconds < LONGEST_UPGRADE:
                upgrade_seconds += elapsed
                self._note_upgrade(upgrade_seconds)
                elapsed = 0
            failed = replace(failed, waited=facts.waited + elapsed)
            anew = why_start_anew(failed) or self._why_switched_off()
            allocation = self._allocation.look(afresh=bool(anew) or failed.failures > facts.failures)
            if allocation is AllocationState.INTERRUPTED:
                allocation = self._allocation.wait_out()
                tried_at = runtime.monotonic()
                failed = facts
                anew = None
            if allocation is AllocationState.ENDED or self._leaves_full_nodes(has_waited=bool(anew)):
                _log.info("%s: stays saved, since its attempt has ended", self._saved.id)
                return
            if anew:
                self._decide_against(anew, interruption)
                return
            facts = failed
            runtime.sleep(_AFTER_FULL_DISK if self._full_nodes else _BETWEEN_TRIES)
        _log.info("%s: resumed", self._saved.id)
        now = runtime.time()
        until = trial_end(now, self._lost_seconds)
        self._documents.change(self._record, lambda stored: stored.note_resumed(self._step, until, now))

    def lead_replay(self) -> None:
        """After `run`, bring the step to where its rescued ranks were, if it has any."""
        if self._replay:
            self._replay.lead(self._settings, self._documents, self._record, self._lost_seconds)

    def _leaves_full_nodes(self, *, has_waited: bool) -> bool:
        if not self._full_nodes or self._may_have_trees:
            return False
        # The requeue would end the job's other steps without a save.
        with dropping(CwError):
            record = self._current_record()
            if record and not record.running:
                return requeues_for_disk_space(
                    self._settings, self._documents, record, self._full_nodes, has_waited=has_waited
                )
        return False

    def _note_upgrade(self, seconds: float) -> None:
        """Record that time for the agents and for the next restorer, since an upgrade may end this one."""
        if seconds - self._record.starts[self._step].upgrade_seconds < _UPGRADE_NOTED_EVERY:
            return

        def edit(stored: SlurmJobRecord) -> None:
            stored.starts[self._step].upgrade_seconds = seconds

        with dropping(CwError):
            self._documents.change(self._record, edit)
            self._record.starts[self._step].upgrade_seconds = seconds

    def _why_switched_off(self) -> StartAnew | None:
        # Giving up while trees may run would fail the job.
        with dropping(CwError):
            if not self._may_have_trees and read_switch(self._documents.store).is_off:
                return StartAnew(OutcomeCause.CHANGED, WHY_STARTED_ANEW)
        return None

    def _interruption(self) -> Interruption:
        """Return how the step has lost its nodes, and whether its newest snapshot was still fresh then."""
        saved = self._saved
        # The time of a node's death is unknown, but it was before the job's end was recorded.
        ended_by = saved.ended_at or saved.wait.ended_by or self._record.started
        stats = read_stats(cluster_documents(self._settings), saved.id)
        old_job = self._jobs.cluster.find(saved.id)
        if old_job:
            ended_by = min(ended_by, self._jobs.cluster.ended_by(old_job) or math.inf)
        last_end = replace(saved.last_end, missed_take=stats.had_missed_take(ended_by))
        may_have_died_before = last_end.missed_take and saved.end_cause is RequeueCause.NODE_FAILURE
        if may_have_died_before and not stats.had_missed_take(
            ended_by - seconds_until_down(self._documents.fleet())
        ):
            last_end = replace(last_end, stale_at=stats.was_fresh_until())
        own_requeue = OutcomeCause.TIME_LIMIT if self._record.continues else OutcomeCause.REQUESTED
        cause = _CAUSES.get(saved.end_cause, OutcomeCause.MIGRATION if saved.was_moved else own_requeue)
        return Interruption(
            last_end,
            OutcomeCause.REQUESTED if saved.attempt == INHERITED else cause,
            self._record.occasion,
            stats.newest_at,
            saved.ended_at,
            is_falling_back=saved.is_falling_back,
            is_asked_for=self._record.inherited is not None,
        )

    def _decide_against(self, anew: StartAnew, interruption: Interruption) -> None:
        """Have the tasks start from the top, or fail if a restored tree may run beside them (P10)."""
        why = anew.why[:_LONGEST_REASON]
        _log.info("%s: not resumed: %s", self._saved.id, why)
        if self._may_have_trees:
            self._change_outcome("restoring", "failed")
            interruption.count(self._settings, self._saved.id, JobOutcome.HARMED, anew.cause, why)
        else:
            self._end_old_trees()
            self._change_outcome("restoring", "waiting")
            self._documents.change(
                self._record, lambda stored: stored.start_anew(self._step, why, anew.cause)
            )

    def _end_old_trees(self) -> None:
        """If this node was cut off, the step's trees may be those of the next attempt by now."""
        with dropping(CwError):
            if self._current_record():
                end_old_trees(self._settings, [self._saved])

    def _current_record(self) -> SlurmJobRecord | None:
        """Return the stored record, unless another attempt has begun."""
        record = self._documents.find(self._record.number, self._record.uid)
        return record if record and record.attempt == self._record.attempt else None

    def _try(self, facts: RestartFacts, interruption: Interruption) -> RestartFacts | None:
        """Try once to resume the step. Return None on success, and otherwise what is known now."""

        def ruled_out(cause: OutcomeCause, why: str) -> RestartFacts:
            return replace(facts, objection=StartAnew(cause, why))

        self._full_nodes = set()
        name = f"{self._record.number}.{self._step}"
        nodes = node_lists.parse(self._record.nodes)
        script_name = f"{self._record.number}.{BATCH}"
        surveys = survey_steps(self._cluster, dict.fromkeys([name, script_name], (self._record.uid, nodes)))
        survey = surveys[name]
        self._logs = surveys[script_name].logs | survey.logs
        self._has_met_other_version = bool(survey.other_versions)
        singles = zip(self._saved.singles, survey.singles, strict=True)
        if any(_has_yet_to_enter(saved, task) for saved, single in singles for task in single.tasks):
            return replace(facts, obstacle="some of its tasks have not started their container")
        why = "" if self._may_have_trees else self._why_output_is_lost(survey, surveys[script_name])
        if why:
            return ruled_out(OutcomeCause.FILES_CHANGED, why)
        if survey.reason or any(task["state"] not in _WAITING for task in survey.tasks):
            return ruled_out(OutcomeCause.RESTORE_FAILED, "some of its tasks have not waited for a restore")
        if not survey.is_complete:
            if survey.silent:
                return replace(facts, obstacle=survey.why_silent)
            why = "some of its tasks are missing"
            return (
                replace(facts, obstacle=why) if survey.tasks else ruled_out(OutcomeCause.RESTORE_FAILED, why)
            )
        if _has_other_layout(self._saved, survey):
            return ruled_out(
                OutcomeCause.CHANGED, "its tasks are spread over the nodes in another way than before"
            )

        self._has_begun = False
        try:
            objection = self._resume(survey, interruption)
        except _ToldToStartError:
            return ruled_out(OutcomeCause.NOT_RESUMED_IN_TIME, "its tasks were told to start")
        except _AllocationFailedError as error:
            return replace(facts, obstacle=f"its restore was interrupted: {error}")
        except CwError as error:
            if is_out_of_space(error):
                self._full_nodes = _nodes_at_fault(error, survey)
            return self._after_failure(facts, error)
        return replace(facts, objection=objection) if objection else None

    def _why_output_is_lost(self, *surveys: StepSurvey) -> str:
        """Return why the rest of the step's output would not complete what it has written so far."""
        for reason in (survey.reason for survey in surveys):
            if reason and reason.code in OF_OUTPUT:
                return f"its output goes to {reason.evidence}, which is no log"
        for path, size in self._saved.logs.items():
            if 0 <= self._logs.get(path, -1) <= size:
                return f"its script has emptied {path}, to which it appends its output"
        return ""

    def _after_failure(self, facts: RestartFacts, error: CwError) -> RestartFacts:
        self._has_met_other_version = error.code == VersionDiffersError.code
        if error.code == ClusterJobRunsError.code and not self._may_have_trees:
            self._end_old_trees()  # their agent was away when the script began
        # A folder that is not mounted yet has no repository, and an administrator may still supply a key.
        if not self._has_begun:
            return replace(facts, obstacle=f"its restore can't begin: {error.message.rstrip('.')}")
        lines = error.evidence if isinstance(error, NotResumedError) else [error.message, *error.evidence]
        is_temporary = (
            error.retry == Retry.LATER or error.exit_code is ExitCode.UNREACHABLE or self._full_nodes
        )
        return replace(
            facts,
            failures=facts.failures if is_temporary or has_lost_node(error) else facts.failures + 1,
            obstacle=f"its restore has failed: {'; '.join(lines[:3]).rstrip('.')}",
        )

    def _keep_whole_or_kill(self, survey: StepSurvey) -> bool:
        """Return True if an earlier restore has brought back all trees. Otherwise kill those that it has."""
        job = self._saved.id
        with self._jobs.cluster.lock(job), self._cluster.connect(survey.nodes) as clients:
            nodes = answers_of(ask_all({node: client.describe_call(job) for node, client in clients.items()}))
            for facts in nodes.values():
                if facts.restores:
                    raise JobBeingRestoredError(job=job, operation=facts.restores[0])
            running = {tree: node for node, facts in nodes.items() for tree in facts.running_trees}
            if len(running) == len(survey.tasks):
                return True
            answers_of(
                ask_all(
                    {tree: clients[node].end_call(job, tree, timedelta()) for tree, node in running.items()}
                )
            )
        self._may_have_trees = False
        return False

    def _resume(self, survey: StepSurvey, interruption: Interruption) -> StartAnew | None:
        """Restore the newest snapshot that works. Return why none was restored, or None on success."""
        settings = self._settings
        job = self._saved.id
        if self._may_have_trees and self._keep_whole_or_kill(survey):
            interruption.count(settings, job, JobOutcome.RESUMED, interruption.cause, "")
            return None
        if self._other_jobs is None:
            # An inherited step may go back behind the newest snapshot under its id.
            newest_at = 0 if self._saved.first_snapshot else interruption.newest_at
            self._other_jobs = self._find_other_jobs(newest_at or self._saved.adopted)
        source = AllSnapshots(
            settings,
            partial(open_repository, settings),
            of_uid(self._record.uid),
            partial(_log.info, "%s"),
            is_other_runs=partial(passes_over, self._saved),
            asks_caches=bool(settings.cache_size) or interruption.last_end.is_cached,
        )
        order = ResumeOrder(job, source, FilePolicy.CHECK, interruption=interruption)
        return resume_job(order, partial(self._restore, survey), settings).objection

    def _has_lost_allocation(self) -> bool:
        """Return whether a restore may have failed for that. Slurm notices a node's reboot only later."""
        if self._allocation.look(afresh=True) is not AllocationState.RUNS:
            return True
        name = f"{self._record.number}.{self._step}"
        question = {name: (self._record.uid, node_lists.parse(self._record.nodes))}
        survey = survey_steps(self._cluster, question)[name]
        return not survey.is_complete or any(task["state"] not in _WAITING for task in survey.tasks)

    def _find_other_jobs(self, since: float) -> dict[str, JobFolders]:
        record = self._record
        places = slurm_queue.places_of(record.uid)
        return as_folders(record.other_jobs | unrecorded_jobs(self._documents, record, places, since))

    def _ended_by(self, commit: Commit, old_job: ClusterJob | None) -> float | None:
        """Return the earliest time by which the step is known to have ended."""
        take = summary_of(commit).get("take", {})
        is_last_run = old_job is None or old_job.incarnation == commit.incarnation
        is_last_save = is_last_run and take.get("pause_seconds") is None
        if self._saved.wait.was_stopped and is_last_save and take.get("paused_at"):
            return take.get("paused_at")
        return self._saved.wait.ended_by or None

    def _targets(self, survey: StepSurvey) -> list[TargetContainer]:
        placeholders = (Placeholder(task["pid"], task["starttime"], task["tether"]) for task in survey.tasks)
        return [
            TargetContainer(placeholder, of_uid(self._record.uid), None, self._record.labels)
            for placeholder in placeholders
        ]

    def _restore(self, survey: StepSurvey, request: RestoreRequest, repository: Repository) -> RestoreReport:
        if not self._change_outcome("waiting", "restoring", request.snapshot.snapshot):
            raise _ToldToStartError
        self._has_begun = True
        ref = request.snapshot
        record = self._record
        # Slurm starts a job again only when each of its old nodes has ended it, or is down.
        old_job = self._jobs.cluster.find(ref.job)
        former_nodes = set(old_job.nodes if old_job else ())
        commit = request.read_commit(repository)
        former_nodes.update(tree.node for tree in commit.nodes)
        # A start from the top puts checkpoints back from outside the container, by the same paths.
        has_own_paths = any(task.get("has_own_paths") for task in survey.tasks)
        logs = list(self._saved.logs | self._logs)
        replay = StepReplay.before_restore(self._cluster, self._saved, commit, survey.nodes)
        request = replace(
            request,
            assume_dead=sorted(former_nodes),
            into=self._targets(survey),
            ended_by=self._ended_by(commit, old_job),
            queued_at=self._saved.wait.queued_at,
            restarted_at=self._saved.wait.restarted_at or record.started,
            # Such a container may have the logs in another folder than we see.
            logs=[*logs, *map(basename, logs)] if has_own_paths else logs,
            other_jobs=self._other_jobs or {},
            # A replay can skip a step that saved a checkpoint only if those files are still there.
            keeps_checkpoints=has_own_paths or has_plan(replay),
        )
        cluster = self._cluster.only({*former_nodes, *survey.nodes})
        executor = partial(ClusterExecutor, self._jobs, self._settings, survey.nodes, cluster)
        try:
            if survey.members:
                request = self._exchange_servers(survey, request, executor(), repository)
            if any(task.get("has_writable_image") for task in survey.tasks):
                request = replace(request, before_changes=partial(self._note_change, "has_changed_image"))
            report = restore(request, executor(), repository, NoProgress())
        except RestoreInDoubtError:
            self._may_have_trees = True
            raise
        except CwError as error:
            # Other errors are about the snapshot wherever they arise, or lead to no older one.
            is_unexplained = error.blames in _MAY_BE_THE_ALLOCATIONS and not has_lost_node(error)
            if is_unexplained and error.retry != Retry.LATER and self._has_lost_allocation():
                raise _AllocationFailedError(error.message.rstrip(".")) from error
            raise
        for line in merge_lines(report.notes):
            _log.info("%s: %s", ref.job, line)
        self._lost_seconds = report.redone_seconds
        self._replay = replay
        return report

    def _exchange_servers(
        self, survey: StepSurvey, request: RestoreRequest, executor: ClusterExecutor, repository: Repository
    ) -> RestoreRequest:
        """Kill what a gang's members have started afresh, unless a dry run refuses the snapshot. They then
        run on, and the job starts from the top as its twin does. Return the request for the restore.
        """
        has_servers = any(task["state"] == AFRESH for task in survey.tasks)
        record = self._documents.find(self._record.number, self._record.uid) or self._record
        has_ended = self._step in record.starts and record.starts[self._step].has_ended_servers
        request = replace(request, replaces_servers=has_servers or has_ended)
        if has_servers:
            restore(replace(request, is_occupied=True), executor, repository, NoProgress(), plan_only=True)
            self._note_change("has_ended_servers")
        make_room(self._cluster, self._step, survey)
        return request

    def _note_change(self, change: Literal["has_changed_image", "has_ended_servers"]) -> None:
        """Record this beforehand, since this process or an agent may die in the middle of the changes."""
        self._documents.change(self._record, lambda stored: setattr(stored.starts[self._step], change, True))

    def _change_outcome(
        self, old: str, new: Literal["waiting", "restoring", "failed"], snapshot: str = ""
    ) -> bool:
        """Change the outcome if it is `old`, and return whether it is `new` then."""

        def edit(stored: SlurmJobRecord) -> None:
            if stored.starts[self._step].outcome == old:
                stored.starts[self._step].outcome = new
            if snapshot:
                stored.starts[self._step].snapshot = snapshot

        stored = self._documents.change(self._record, edit)
        return stored.attempt == self._record.attempt and stored.starts[self._step].outcome == new


def _has_yet_to_enter(saved: ProtectedStep, task: WrappedTask) -> bool:
    number = task["container"]["number"] if "container" in task else 0
    return number < saved.container and task["state"] in ("waiting", "started", STARTING)


def _has_other_layout(saved: ProtectedStep, survey: StepSurvey) -> bool:
    pairs = list(zip(saved.singles, survey.singles, strict=True))
    # Members that don't talk share no communicator, and Slurm places them in any order.
    if any(member.is_called for member in saved.members):
        pairs.append((saved, survey))
    return any(step.layout not in ("", present.layout) for step, present in pairs)


def _nodes_at_fault(error: CwError, survey: StepSurvey) -> set[str]:
    """Return the nodes whose disks a restore has found full. We run on that of rank 0."""
    if isinstance(error, RestoreAbortedError) and error.full_nodes:
        return set(error.full_nodes)
    return {error.node if isinstance(error, RemoteError) else survey.nodes[0]}


def main(number: int, step: str, uid: int, seconds: float) -> None:
    deadline = runtime.monotonic() + seconds
    requester.act_for({"via": "standby", "uid": uid, "owner": of_uid(uid)})
    settings = load_settings(os.environ, {})
    documents = SlurmDocuments(open_store(settings))
    fleet = documents.fleet()
    if fleet and fleet.repository:
        settings = replace(settings, repository=fleet.repository)
    with documents.store.hold(restore_hold(number, step)):
        record = documents.find(number, uid)
        if not record:
            return
        start = record.starts.get(step)
        if not (start and start.outcome in ("waiting", "restoring")):
            return
        restorer = StepRestorer(settings, documents, record, step)
        restorer.run(deadline - runtime.monotonic())
    restorer.lead_replay()


if __name__ == "__main__":
    forbid_core_dumps()
    set_up_logging("restorer")
    raise_descriptor_limit()
    try:
        main(number=int(sys.argv[1]), step=sys.argv[2], uid=int(sys.argv[3]), seconds=float(sys.argv[4]))
    except CwError as failure:  # the agent starts another
        _log.warning("Slurm job %s: %s", sys.argv[1], failure.message)
