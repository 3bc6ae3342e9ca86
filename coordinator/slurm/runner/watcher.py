"""The leading runner's loops for Slurm jobs that know nothing of cw-snapshot.

- `_look` polls the queue, with three requests at most, whatever its size, and reads the agents' reports of
  steps (`steps.py`). It updates our records of Slurm's jobs (`attempts.py`), and adopts each new step as a
  job of ours (`adoption.py`). It supervises the save of a job that is about to lose its nodes (`saving.py`).
  It releases a job that Slurm holds because of our requeues (`holds.py`).
- `_send_rules` sends the nodes the `FleetDocument`: the rules by which our Slurm plugin selects jobs.
  `_look` does nothing until this loop has computed them.
- `_review` looks again at the adopted steps (`reviews.py`), and asks on which terms Slurm preempts them.
- `_announce_uploads` runs the hooks of the saves that have reached the repository after their jobs had gone.
- `_expire` deletes the snapshots of jobs that have ended long ago.
- `_check_store` rebuilds the records that the cluster's store has lost (`rebuilding.py`).
- `_steer` keeps saved jobs off the nodes that can't restore them (`steering.py`).
- `_recover` spares jobs Slurm's waits after a node's death (`recovery.py`), and `_listen` keeps the agents
  listening for failed GPUs.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from dataclasses import replace

from cw_snapshot.coordinator.cluster.agents import Cluster, NoClusterError
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.rules import JobRules, rules_of
from cw_snapshot.coordinator.policy.election import Election
from cw_snapshot.coordinator.policy.fleet.repeating import repeat
from cw_snapshot.coordinator.policy.fleet.view import FleetView
from cw_snapshot.coordinator.policy.healing.gpu_faults import XidListeners
from cw_snapshot.coordinator.policy.jobs.isolation import isolate_job_errors
from cw_snapshot.coordinator.policy.tasks import CommandTaskExecutor, TaskExecutor
from cw_snapshot.coordinator.protocol.lifecycle.gpu_drivers import DriverRecord
from cw_snapshot.coordinator.protocol.lifecycle.protection import NoticeTerms
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.gpu_drivers import stopped_drivers
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from cw_snapshot.coordinator.records.protection_switch import ProtectionSwitch, read_switch
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.fleet_rules import FleetDocument, rule_for
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord, id_prefix
from cw_snapshot.coordinator.records.slurm.saves import SaveReport, take_reports
from cw_snapshot.coordinator.records.slurm.step_reports import ReportedSteps, delete_old_reports
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.records.store_check import RENEW_SECONDS, StoreChecker
from cw_snapshot.coordinator.records.unprotected import read_node_faults
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_client import SlurmRefusedError
from cw_snapshot.coordinator.schedulers.slurm_load import ListingPace
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.schedulers.slurm_waiting import QueueEntry
from cw_snapshot.coordinator.slurm.rules.attempts import (
    JOBS_IN_A_LOOK,
    AttemptTracker,
    enter_attempt,
    is_of_another_job,
)
from cw_snapshot.coordinator.slurm.rules.rebuilding import RecordRebuilder, may_be_behind
from cw_snapshot.coordinator.slurm.rules.steering import SlurmSteerer
from cw_snapshot.coordinator.slurm.rules.steps import (
    NONE_MISSING,
    MissingSteps,
    missing_steps,
    steps_of_fleet,
)
from cw_snapshot.coordinator.slurm.rules.terms import NoticeTermsReader
from cw_snapshot.coordinator.slurm.rules.view import JobSnapshotStatus, SlurmFacts, by_slurms_facts, view_of
from cw_snapshot.coordinator.slurm.rules.waiting import waiting_jobs
from cw_snapshot.coordinator.slurm.runner import expiry, holds, no_requeue, publishing, recovery, saving
from cw_snapshot.coordinator.slurm.runner.adoption import SelectedJob, StepAdopter
from cw_snapshot.coordinator.slurm.runner.interruptions import InterruptionCounter
from cw_snapshot.coordinator.slurm.runner.reviews import StepReviewer
from cw_snapshot.coordinator.slurm.runner.unasked_starts import note_unprotected_attempt
from cw_snapshot.storage.catalog.repository import Repository

_LOOK_SECONDS = 5.0
"""A preemption is seen this late at most, unless the queue is slow to list (`ListingPace`)."""
_RECOVER_SECONDS = 2.0
"""Such a round asks nobody while all is well."""
_IDLE_LOOK_SECONDS = 60.0
"""If no policy has `unchanged_jobs`, only the metrics need the queue."""
_RENEW_SECONDS = 300.0
"""How often Slurm's configuration is read and the rules are sent again. A node may have been reinstalled."""
_UPLOAD_SECONDS = 15.0
_EXPIRY_SECONDS = 3600.0
_CHECK_SECONDS = 120.0
"""For how long requeued jobs are left alone while their records are being rebuilt."""
_REPORTS_AT_ONCE = 8
"""How many ended saves get their hooks, webhook and retention at a time. No job waits for those."""


def _is_observed(job: SqueueJob, fleet: FleetDocument) -> bool:
    if fleet.is_off or not job.holds_nodes:
        return False
    rule = rule_for(fleet.rules, job.partition, job.account, job.user)
    return rule is not None and rule.mode == "observe"


class SlurmWatcher:
    """Follows Slurm's queue while this runner leads. Call :meth:`set_policy` before :meth:`run`."""

    def __init__(self, settings: Settings, election: Election, log: Callable[[str], None]) -> None:
        self._settings = settings
        self._election = election
        self._log = log
        self._documents = SlurmDocuments(open_store(settings))
        self._jobs = ClusterJobStore.of(settings)
        self._problems: list[str] = []
        """The errors of the present poll. The tracker and the adopter append to this very list."""
        self._logged: set[str] = set()
        self._tracker = AttemptTracker(self._documents, settings, self._problems.append)
        self._adopter = StepAdopter(self._documents, self._jobs, self._tracker, self._problems.append)
        self._checker = StoreChecker(self._documents.store)
        self._steerer = SlurmSteerer(self._documents, log)
        self._recoverer = recovery.SlurmRecoverer(self._documents, log)
        self._xid_listeners = XidListeners()
        self._checked_at = runtime.monotonic()
        """When the records were last known to be complete, or else when this runner began to lead."""

        # The plugin's rules.
        self._fleet: FleetDocument | None = None
        self._renewed_at = -math.inf
        self._switch = ProtectionSwitch()
        self._cluster_name = ""
        self._rules_sent: dict[str, FleetDocument] = {}
        """The rules that each node has accepted, by node."""

        # The result of the last look.
        self._looked_at = -math.inf
        self._pace = ListingPace()
        self.queue: dict[str, SqueueJob] = {}
        self._records: dict[int, SlurmJobRecord] = {}
        self._selected: list[SelectedJob] = []
        self._queued: list[SlurmJobRecord] = []
        """The records of the jobs that have given up their nodes."""
        self._entries: dict[int, QueueEntry] = {}
        """What Slurm has last said about those jobs."""

        self.interruptions = InterruptionCounter()
        self._reviewer = StepReviewer(self._documents, self._jobs, log)
        self._terms_reader = NoticeTermsReader()
        self._stopped_drivers: list[DriverRecord] = []
        self._terms: dict[int, NoticeTerms] = {}

        # The saves in progress, by Slurm's job number.
        self._saves: dict[int, asyncio.Task[None]] = {}
        self._saves_terms_reader = NoticeTermsReader()  # `_review` uses the other on a thread of its own
        self._announcements: set[asyncio.Task[None]] = set()
        self._report_slots = asyncio.Semaphore(_REPORTS_AT_ONCE)

    def set_policy(self, document: PolicyDocument, settings: Settings, executor: TaskExecutor) -> None:
        """Apply a policy file from now on. `settings` must have that file's repository."""
        self._policy = document
        self._rules = rules_of(document)
        self._settings = settings
        assert isinstance(executor, CommandTaskExecutor)
        self._executor = executor
        self._mark_rules_stale()

    def _mark_rules_stale(self) -> None:
        self._renewed_at = -math.inf

    async def run(self, on_change: Callable[[], None]) -> None:
        """Work until cancelled. A dead node or a slow repository must delay no save, so each has a loop."""
        try:
            await asyncio.gather(
                self._repeat("Slurm's jobs can't be followed", lambda: self._look(on_change), _LOOK_SECONDS),
                self._repeat(
                    "the nodes can't be given their rules",
                    lambda: asyncio.to_thread(self._send_rules),
                    _LOOK_SECONDS,
                ),
                self._repeat(
                    "adopted steps can't be reviewed", lambda: asyncio.to_thread(self._review), _LOOK_SECONDS
                ),
                self._repeat("uploaded saves can't be announced", self._announce_uploads, _UPLOAD_SECONDS),
                self._repeat(
                    "snapshots of ended jobs can't expire",
                    lambda: asyncio.to_thread(self._expire),
                    _EXPIRY_SECONDS,
                ),
                self._repeat(
                    "the records can't be compared with the repository",
                    lambda: asyncio.to_thread(self._check_store),
                    RENEW_SECONDS,
                ),
                self._repeat(
                    "saved jobs can't be steered", lambda: asyncio.to_thread(self._steer), _LOOK_SECONDS
                ),
                self._repeat("jobs can't be recovered", self._recover, _RECOVER_SECONDS),
                self._repeat("GPUs can't be watched", self._listen, _RECOVER_SECONDS),
            )
        finally:
            # Their jobs are about to be killed, and no other runner will find their reports.
            await asyncio.gather(*self._saves.values(), *self._announcements)

    def view(self, taken: Sequence[JobSnapshotStatus], silent: Set[str]) -> FleetView | None:
        """Return which of Slurm's jobs are protected; None unless this runner has a recent list of them."""
        if self._fleet is None or not self._has_recent_queue():
            return None
        queue = list(self.queue.values())
        facts = SlurmFacts(
            queue, self._fleet, self._records, self._terms, self._adopter.node_faults, self._stopped_drivers
        )
        entries = [entry for entry in self._entries.values() if entry.name not in self.queue]
        # The metrics count only holds, so the snapshots' ages are not read.
        facts = replace(facts, waiting=waiting_jobs(entries, self._records, lambda _: 0, runtime.time()))
        return view_of(facts, taken, runtime.time(), silent)

    def end_time(self, name: str) -> float | None:
        """Return a Slurm job's time limit: None if it is unknown, or no take is to come before it."""
        job = self.queue.get(name) if self._has_recent_queue() else None
        if job is None:
            return None
        record = self._records.get(job.number)
        continues_past_limit = record and record.continues
        if job.preempted or continues_past_limit:  # this watcher saves such a job itself
            return None
        if not job.runs:
            return None
        return job.ends or None

    def _has_recent_queue(self) -> bool:
        return self._election.leads and runtime.monotonic() - self._looked_at < 2 * _IDLE_LOOK_SECONDS

    async def _repeat(self, failure: str, work: Callable[[], Awaitable[None]], seconds: float) -> None:
        def follow_election() -> bool:
            if not self._election.leads:
                self._mark_rules_stale()  # publish them as soon as this runner leads again
                self._checked_at = runtime.monotonic()
            return self._election.leads

        await repeat(failure, work, seconds, follow_election, self._log)

    def _cluster(self) -> Cluster:
        if self._settings.cluster is None:
            raise NoClusterError()
        return Cluster.load(self._settings.cluster)

    def _renew(self) -> FleetDocument:
        """Return the plugin's rules. Compute and publish them again if they are old."""
        switch = self._switch
        with dropping(ClusterStoreUnreachableError):  # the election reports that
            switch = read_switch(self._documents.store)
        if switch != self._switch:
            self._switch = switch
            self._mark_rules_stale()
        if self._fleet is None or runtime.monotonic() - self._renewed_at > _RENEW_SECONDS:
            policy = self._policy
            slurm_conf = slurm_queue.configuration()
            self._cluster_name = slurm_conf.get("ClusterName", "")
            fleet = publishing.fleet_of(policy, self._settings.repository or "", slurm_conf)
            fleet = fleet.switched_off() if switch.is_off else fleet
            # Empty rules are published only to replace earlier ones.
            if fleet.rules or self._documents.fleet():
                self._documents.publish(fleet)
            if fleet != self._fleet:
                self.interruptions.forget()
            self._fleet = fleet
            # This runs on a thread, so the policy file may have been reloaded meanwhile.
            if policy is self._policy:
                self._renewed_at = runtime.monotonic()
            else:
                self._mark_rules_stale()
        return self._fleet

    def _send_rules(self) -> None:
        fleet = self._renew()
        cluster = self._cluster()
        nodes_to_update = [node for node in cluster.nodes if self._rules_sent.get(node) is not fleet]
        if not nodes_to_update:
            return
        # The nodes of a cluster that has never had such a policy get no rules file and no socket.
        if fleet.rules or self._documents.fleet():
            up_to_date_nodes = publishing.send_rules(fleet, cluster.only(nodes_to_update))
        else:
            up_to_date_nodes = nodes_to_update
        self._rules_sent |= dict.fromkeys(up_to_date_nodes, fleet)

    def _review(self) -> None:
        selected = self._selected if self._has_recent_queue() else []
        if selected:
            self._reviewer.review(selected, self._cluster())
            self._terms = self._terms_reader.read([selected_job.job for selected_job in selected])

    def _expire(self) -> None:
        def open_audited() -> Repository:
            return audit.audit_deletions(self._settings, open_repository(self._settings))

        delete_old_reports(self._documents.store, runtime.time())
        kept_completed = self._policy.keep_completed_for
        for snapshot in expiry.expire(self._documents, open_audited, runtime.time(), kept_completed):
            self._log(f"deleted {snapshot}: it has expired after the end of its Slurm job")
        self._documents.repair_names()

    def ended_jobs(self) -> dict[tuple[str, str], float]:
        return expiry.ended_jobs(self._documents)

    def saving_jobs(self) -> set[str]:
        """Return the ids of the steps whose Slurm jobs are being preempted or saved."""
        saving_records = (
            entry.record for entry in self._selected if entry.job.preempted or entry.record.save
        )
        return {step.id for record in saving_records for step in record.running}

    def _check_store(self) -> None:
        def rebuild() -> None:
            prefix = id_prefix(slurm_queue.configuration().get("ClusterName", ""))
            rebuilder = RecordRebuilder(self._documents, open_repository(self._settings), prefix, self._log)
            self._tracker.ended_ids = rebuilder.rebuild_all(self._cluster().nodes)

        if any(policy.is_for_slurms_plugin for policy in self._policy.policies):
            self._checker.renew(rebuild)
            self._checked_at = runtime.monotonic()

    def _steer(self) -> None:
        if self._switch.is_off:
            self._steerer.release(self._queued)
        else:
            self._steerer.steer(self._settings, self._queued)

    async def _recover(self) -> None:
        records = {number: record for number, record in self._records.items() if record.is_recovered}
        if not records or self._switch.is_off or not self._has_recent_queue():
            return
        active = [(job, records[job.number]) for job in self.queue.values() if job.number in records]
        await asyncio.to_thread(self._recoverer.set_off_nodes_down, self._settings, self._cluster(), active)
        await asyncio.to_thread(self._recoverer.shorten_delays, self._queued, records)

    async def _listen(self) -> None:
        nodes = recovery.nodes_with_watched_gpus(selected.record for selected in self._selected)
        if nodes:
            await asyncio.to_thread(self._xid_listeners.keep, self._cluster(), nodes)

    async def _look(self, on_change: Callable[[], None]) -> None:
        """Poll the queue, and start the saves that are due."""
        fleet = self._fleet
        if fleet is None or self._pace.is_resting:
            return
        if not fleet.rules and runtime.monotonic() - self._looked_at < _IDLE_LOOK_SECONDS:
            return

        before = self._running_ids(), self.saving_jobs()
        with self._pace.look():
            selected_jobs = await asyncio.to_thread(self._follow_queue, fleet)
        if before != (self._running_ids(), self.saving_jobs()):
            on_change()
        preempted_jobs = [selected_job.job for selected_job in selected_jobs if selected_job.job.preempted]
        terms = await asyncio.to_thread(self._saves_terms_reader.read, preempted_jobs)
        # This is None unless this runner leads. With its term, a take can check that the runner still does.
        documents = self._election.documents
        self._saves = {number: task for number, task in self._saves.items() if not task.done()}
        for selected_job in selected_jobs:
            rules = self._rules.get(selected_job.rule.policy)
            if not rules or not saving.is_due(selected_job, rules, runtime.time()):
                continue
            number = selected_job.job.number
            if documents and number not in self._saves:
                self._saves[number] = asyncio.create_task(
                    self._save(selected_job, replace(rules, term=documents.term), terms.get(number))
                )
        if documents and fleet.rules:
            self._announcements = {task for task in self._announcements if not task.done()}
            for report in await asyncio.to_thread(take_reports, self._documents):
                self._announcements.add(asyncio.create_task(self._announce(report, documents.term)))

    async def _announce_uploads(self) -> None:
        documents = self._election.documents
        if documents and self._fleet and self._fleet.rules:
            for report in await asyncio.to_thread(
                saving.take_uploaded_reports, self._documents, self._settings
            ):
                self._announcements.add(asyncio.create_task(self._announce(report, documents.term)))

    def _running_ids(self) -> set[tuple[str, int]]:
        return {(step.id, step.attempt) for selected in self._selected for step in selected.record.running}

    async def _save(self, selected_job: SelectedJob, rules: JobRules, terms: NoticeTerms | None) -> None:
        supervisor = saving.SaveSupervisor(
            selected_job, rules, terms, self._executor, self._settings, self._documents, self._log
        )
        with isolate_job_errors(f"{selected_job.job.name} of Slurm", self._log):
            await supervisor.run()

    async def _announce(self, report: SaveReport, term: str) -> None:
        rules = self._rules.get(report.policy)
        if rules:
            with isolate_job_errors(report.job, self._log):
                async with self._report_slots:
                    await saving.announce(report, replace(rules, term=term), self._executor)

    def _follow_queue(self, fleet: FleetDocument) -> list[SelectedJob]:
        leaders_state = self._election.documents
        if leaders_state:
            leaders_state.confirm()  # raises if another runner leads by now
        # Read in this order. Then a recorded step that is missing while its job runs was not ended by Slurm.
        records = self._documents.jobs()
        steps = ReportedSteps({}, 0)
        missing: dict[int, MissingSteps] = {}
        if fleet.rules:
            steps = steps_of_fleet(self._documents.store, self._cluster(), records.values())
            missing = missing_steps(self._cluster(), records.values(), steps)
        active_jobs = self._saves_terms_reader.without_suspensions(slurm_queue.active_jobs())
        queue = {job.number: job for job in active_jobs}
        self._problems.clear()
        self._tracker.note_queue(queue.values(), records)
        selected = self._select(fleet, queue, records, steps, missing)
        self._adopter.node_faults = read_node_faults(self._documents.store) if selected else {}
        has_gpu_jobs = any(entry.rule.gpu for entry in selected)
        self._stopped_drivers = stopped_drivers(self._documents.store, runtime.time()) if has_gpu_jobs else []
        self._adopter.look(selected, self._cluster(), self._cluster_name)
        holding_nodes = {number for number, job in queue.items() if job.holds_nodes}
        with isolate_job_errors("list of Slurm", self._problems.append):
            others = [records[number] for number in records.keys() - holding_nodes]
            entries = self._tracker.follow_others(others, queue)
            if entries is not None:
                self._entries = entries
                holds.release_holds(entries, records, self._log)
        with isolate_job_errors("list of Slurm", self._problems.append):
            self.interruptions.note(job for job in queue.values() if _is_observed(job, fleet))
        for line in set(self._problems) - self._logged:
            self._log(line)
        self._logged = set(self._problems)
        self.queue = {job.name: job for job in queue.values()}
        self._records = records | {selected_job.job.number: selected_job.record for selected_job in selected}
        self._selected = selected
        self._queued = [records[number] for number in records.keys() - queue.keys()]
        self._looked_at = runtime.monotonic()
        return selected

    def _follow_unselected(self, job: SqueueJob, record: SlurmJobRecord) -> None:
        """Give up the saved work of a job that runs again, and that no rule selects any more."""
        if is_of_another_job(record, job) or not (record.unfinished or record.ruled_out):
            return
        if record.attempt < job.attempt:
            record = enter_attempt(self._settings, self._documents, record, job)
        # Its node may have had the old rules at its start.
        is_resuming = any(start.outcome in ("waiting", "restoring") for start in record.starts.values())
        if (record.resumable or record.ruled_out) and not is_resuming:
            note_unprotected_attempt(self._documents, self._cluster(), job, record, is_off=False)

    def _select(
        self,
        fleet: FleetDocument,
        queue: Mapping[int, SqueueJob],
        records: Mapping[int, SlurmJobRecord],
        steps: ReportedSteps,
        missing: Mapping[int, MissingSteps],
    ) -> list[SelectedJob]:
        """Return the running jobs that a rule selects, with their records brought up to date."""
        selected = []
        new_job_count = 0
        awaits_check = (
            not self._checker.is_checked and runtime.monotonic() - self._checked_at < _CHECK_SECONDS
        )
        for job in queue.values():
            if not job.runs:
                continue
            rule = rule_for(fleet.rules, job.partition, job.account, job.user)
            if rule is None and job.number in records:
                with isolate_job_errors(f"{job.name} of Slurm", self._problems.append):
                    self._follow_unselected(job, records[job.number])
            # `by_slurms_facts` returns a reason against protecting the job, such as that it is interactive.
            if rule is None or by_slurms_facts(job, fleet):
                continue
            # A new attempt would give up the saved work that the rebuilding of the records is about to find.
            if awaits_check and not job.preempted and may_be_behind(records.get(job.number), job):
                continue
            if job.number not in records and not job.preempted:
                new_job_count += 1
                if new_job_count > JOBS_IN_A_LOOK:
                    continue
            own_steps = list(steps.of_job(job.number, job.nodes))
            with isolate_job_errors(f"{job.name} of Slurm", self._problems.append):
                own_missing = missing.get(job.number, NONE_MISSING)
                record = self._tracker.follow(job, records.get(job.number), own_steps, own_missing)
                record = recovery.with_recovery(self._documents, record, rule)
                with dropping(SlurmRefusedError):  # the next look tries again
                    no_requeue.follow_saved_work(self._documents, job, record, self._log)
                if rule.mode != "protect" and (record.resumable or record.ruled_out):
                    cluster = self._cluster()
                    record = note_unprotected_attempt(
                        self._documents, cluster, job, record, is_off=fleet.is_off
                    )
                selected.append(SelectedJob(job, rule, record, own_steps))
        return selected
