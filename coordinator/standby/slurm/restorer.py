"""Restores one step of a requeued job into its waiting tasks, or records that all start from the top.

    python -I -m cw_snapshot.coordinator.standby.slurm.restorer JOB STEP UID SECONDS

The agent of the step's rank 0 starts this process. The tasks follow the step's outcome in the Slurm job's
record. It goes from `waiting` to `restoring`, and ends as one of:

- `resumed`: all trees run;
- `anew`: no tree runs, and the tasks start their commands from the top;
- `failed`: the restore has failed but may have left trees running, so the tasks must not start.

Invariant: the record says `restoring` whenever a tree may run, so nobody is told to start then.
"""

from __future__ import annotations

import logging
import os
import sys
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Literal, NamedTuple

from cw_snapshot.coordinator.cluster.agents import Cluster, NoClusterError
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_all
from cw_snapshot.coordinator.cluster.slurm_steps import StepSurvey, survey_steps
from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.config.settings import Settings, load_settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps, raise_descriptor_limit
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.executor import NoProgress
from cw_snapshot.coordinator.operations.failures import RestoreInDoubtError
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.operations.restore import restore
from cw_snapshot.coordinator.records import requester
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.records.jobs.standbys import TargetContainer
from cw_snapshot.coordinator.records.operation_records import JobBeingRestoredError
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments, restore_hold
from cw_snapshot.coordinator.records.slurm.job_record import CLOCK_SKEW, SlurmJobRecord
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.recovery.resume.attempts import NotResumedError, resume
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Retry
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import SnapshotRef

_log = logging.getLogger("cw_snapshot.coordinator.standby.slurm.restorer")
_BETWEEN_TRIES = 1.0
_MOST_FAILURES = 2
"""The first failure may come from the death of an agent, for which the next try waits."""
_LONGEST_REASON = 600


class _StepFailure(NamedTuple):
    """Why a try has not resumed the step, and whether another may."""

    why: str
    is_temporary: bool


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
        self._failures = 0
        self._saved = next(saved for saved in record.steps if saved.id == record.starts[step].id)
        self._may_have_trees = record.starts[step].outcome == "restoring"
        """Whether trees may run already: after a restorer has died, or a restore has lost a node in its last
        phase.
        """

    def run(self, deadline: float) -> None:
        """Try until the step is resumed, can't be, or the monotonic time is over."""
        failure = self._try()
        while failure and failure.is_temporary:
            if runtime.monotonic() >= deadline:
                break
            runtime.sleep(_BETWEEN_TRIES)
            failure = self._try()

        _log.info("%s: %s", self._saved.id, f"not resumed: {failure.why}" if failure else "resumed")
        if failure is None:
            self._documents.change(self._record, lambda stored: stored.note_resumed(self._step))
        elif self._may_have_trees:
            self._change_outcome("restoring", "failed")
        else:
            self._change_outcome("restoring", "waiting")
            why = failure.why[:_LONGEST_REASON]
            self._documents.change(self._record, lambda stored: stored.start_anew(self._step, why))

    def _try(self) -> _StepFailure | None:
        """Try once to resume the step. Return None on success."""
        name = f"{self._record.number}.{self._step}"
        nodes = node_lists.parse(self._record.nodes)
        survey = survey_steps(self._cluster, {name: (self._record.uid, nodes)})[name]
        if survey.reason or any(task["state"] != "waiting" for task in survey.tasks):
            return _StepFailure("some of its tasks have not waited for a restore", is_temporary=False)
        if not survey.is_complete:
            if survey.silent:
                return _StepFailure(
                    f"the agent of {compress(survey.silent)} does not answer", is_temporary=True
                )
            return _StepFailure("some of its tasks are missing", is_temporary=bool(survey.tasks))
        if self._saved.layout not in ("", survey.layout):
            return _StepFailure(
                "its tasks are spread over the nodes in another way than before", is_temporary=False
            )

        try:
            if self._may_have_trees:
                is_whole = self._keep_whole_or_kill(survey)
                if is_whole:
                    return None
            repository = open_repository(self._settings)
        except CwError as error:  # a folder that is not mounted yet has no repository
            return _StepFailure(f"its restore can't begin: {error.message.rstrip('.')}", is_temporary=True)

        try:
            why = self._resume(survey, repository)
            return _StepFailure(why, is_temporary=False) if why else None
        except CwError as error:
            lines = error.evidence if isinstance(error, NotResumedError) else [error.message, *error.evidence]
            if error.retry != Retry.LATER and error.exit_code is not ExitCode.UNREACHABLE:
                self._failures += 1
            return _StepFailure(
                f"its restore has failed: {'; '.join(lines[:3]).rstrip('.')}",
                is_temporary=self._failures < _MOST_FAILURES,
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

    def _resume(self, survey: StepSurvey, repository: Repository) -> str:
        """Restore the newest snapshot that works. Return why none was restored, or "" on success."""
        is_restoring = self._change_outcome("waiting", "restoring")
        if not is_restoring:
            return "its tasks were told to start"
        outcome = resume(
            repository,
            self._saved.id,
            partial(self._restore, survey, repository),
            partial(_log.info, "%s"),
            of_uid(self._record.uid),
            is_other_runs=lambda commit: commit.created.timestamp() < self._saved.adopted - CLOCK_SKEW,
        )
        return "" if outcome.snapshot else outcome.why

    def _restore(self, survey: StepSurvey, repository: Repository, ref: SnapshotRef) -> None:
        record = self._record
        placeholders = (Placeholder(task["pid"], task["starttime"], task["tether"]) for task in survey.tasks)
        targets = [
            TargetContainer(placeholder, of_uid(record.uid), None, record.labels)
            for placeholder in placeholders
        ]
        # Slurm starts a job again only when each of its old nodes has ended it, or is down.
        old_job = self._jobs.cluster.find(ref.job)
        former_nodes = set(old_job.nodes if old_job else ())
        former_nodes.update(tree.node for tree in repository.read_commit(ref).nodes)
        request = RestoreRequest(
            ref, FilePolicy(record.files), assume_dead=sorted(former_nodes), into=targets
        )
        executor = ClusterExecutor(
            self._jobs, self._settings, survey.nodes, self._cluster.only({*former_nodes, *survey.nodes})
        )
        try:
            report = restore(request, executor, repository, NoProgress())
            for line in merge_lines(report.notes):
                _log.info("%s: %s", ref.job, line)
        except RestoreInDoubtError:
            self._may_have_trees = True
            raise

    def _change_outcome(self, old: str, new: Literal["waiting", "restoring", "failed"]) -> bool:
        """Change the outcome if it is `old`, and return whether it is `new` then."""

        def edit(stored: SlurmJobRecord) -> None:
            if stored.starts[self._step].outcome == old:
                stored.starts[self._step].outcome = new

        stored = self._documents.change(self._record, edit)
        return stored.attempt == self._record.attempt and stored.starts[self._step].outcome == new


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
        if start and start.outcome in ("waiting", "restoring"):
            StepRestorer(settings, documents, record, step).run(deadline)


if __name__ == "__main__":
    forbid_core_dumps()
    set_up_logging("restorer")
    raise_descriptor_limit()
    try:
        main(number=int(sys.argv[1]), step=sys.argv[2], uid=int(sys.argv[3]), seconds=float(sys.argv[4]))
    except CwError as failure:  # the agent starts another
        _log.warning("Slurm job %s: %s", sys.argv[1], failure.message)
