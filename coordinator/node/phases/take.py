"""The take of one tree, phase by phase (docs/internals/take-and-restore.md).

OPEN runs preflight, stores the files that are at rest, and starts criu. The pause has four phases: STOP stops
the tree, SKELETON dumps all but its private memory, SHADOW forks a copy-on-write shadow of each process, and
GO resumes it. PAGES then stores the shadows' memory. If that went into the node's cache, UPLOAD waits until
the repository has it.

In a cluster, an agent's worker runs this, and `context.confer` leads to the coordinator. On a single machine
that callback is None.

`take_storage.py` stores the tree's data. `tree_connections.py` makes the *digest* of its TCP connections,
from which the coordinator learns which of them may lead out of the job.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from datetime import timedelta
from itertools import pairwise
from typing import TYPE_CHECKING, cast

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node.jobs import pod_refusals, slurm_refusals
from cw_snapshot.coordinator.node.jobs.pod_probes import ProbeOverride
from cw_snapshot.coordinator.node.mirror.ranks import detach_ranks, kept_detached
from cw_snapshot.coordinator.node.phases.cleanup import recover_dead_operations
from cw_snapshot.coordinator.node.phases.file_scope import footprint_scope, sees_only_local
from cw_snapshot.coordinator.node.phases.participant import OperationContext, Participant
from cw_snapshot.coordinator.node.phases.refusals import remaining_refusals
from cw_snapshot.coordinator.node.phases.take_errors import (
    JobEndedError,
    error_for_running_job,
    refuse_if_too_long,
)
from cw_snapshot.coordinator.node.phases.take_predictor import TakePredictor
from cw_snapshot.coordinator.node.phases.take_report import TreeTakeReport
from cw_snapshot.coordinator.node.phases.take_storage import TakeStorage
from cw_snapshot.coordinator.node.phases.tree_connections import TreeConnections
from cw_snapshot.coordinator.node.phases.upload import store_space_findings, writer_memory
from cw_snapshot.coordinator.node.same_step.files import drop_rescues
from cw_snapshot.coordinator.node.same_step.hooks import before_take
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import PAUSING, Phase
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs
from cw_snapshot.coordinator.protocol.messages import take as take_messages
from cw_snapshot.coordinator.protocol.messages.mirror import mirror_budget
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject, PhaseHandler
from cw_snapshot.coordinator.protocol.messages.records import (
    ContainerJson,
    JobRecordJson,
)
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step
from cw_snapshot.coordinator.protocol.messages.take import (
    DumpResult,
    PagesInput,
    PagesResult,
    PauseEndResult,
    PredictionJson,
    PreflightResult,
    ShadowInput,
    ShadowResult,
    TreeReportJson,
    UploadInput,
)
from cw_snapshot.coordinator.protocol.node_requests import NodeTakeRequest
from cw_snapshot.coordinator.records.jobs.standbys import mark_saved
from cw_snapshot.coordinator.records.jobs.termination import has_crashed, kill_root, wait_for_status
from cw_snapshot.coordinator.records.owners import ROOT, owner_of
from cw_snapshot.errors import CwError, InternalError, SystemFailedError
from cw_snapshot.snapshot.containers import preflight_checks
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.criu.session import CriuDiedError
from cw_snapshot.snapshot.files.changes import footprint
from cw_snapshot.snapshot.files.changes.forecast import forecast
from cw_snapshot.snapshot.files.take.at_rest import FilesAtRest
from cw_snapshot.snapshot.files.temporary.locations import environment_of
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.memory.shadows.memory_watch import MemoryShortError, ShadowKilledForMemoryError
from cw_snapshot.snapshot.network.tcp.in_transit import InTransitEnd
from cw_snapshot.snapshot.preflight import restorability
from cw_snapshot.snapshot.preflight.job.job_checks import PreflightRefusedError
from cw_snapshot.snapshot.preflight.job.shadow_budget import GROWN, ShadowBudget
from cw_snapshot.snapshot.preflight.prediction import tree_size
from cw_snapshot.snapshot.preflight.prediction.predict import Prediction, TreeSize
from cw_snapshot.snapshot.preflight.restorability import NEEDS_NODE
from cw_snapshot.snapshot.take.tree_take import TreeTake
from cw_snapshot.snapshot.tree_metadata import as_tree_metadata
from cw_snapshot.storage.format.manifest import ManifestRef

if TYPE_CHECKING:
    from cw_snapshot.snapshot.take.gpu_take import GpuTreeTake

_log = logging.getLogger(__name__)


class TakeParticipant(Participant):
    """Runs the phases of a take for one tree on this node: preflight, the pause, and storing its pages.

    :raises CwError: the job does not run here.
    """

    _kind = TreeTake
    """The class that does the work on the tree. A take with GPUs uses a subclass."""

    def __init__(self, request: NodeTakeRequest, context: OperationContext) -> None:
        self._request = request
        self._context = context
        self._settings = context.settings
        self._record = None if request.root else context.store.running(request.job)
        """None for a tree that is named by its pid (`take --pid`)."""
        self._root = self._record.root_pid if self._record else request.root
        self.pause_limit = context.settings.pause_limit.total_seconds()
        self.report = TreeTakeReport(request.job)
        self._connections = TreeConnections()
        self._probes = ProbeOverride()

        # Set in OPEN.
        self._root_start = 0
        """The root process's start time. Together with its pid, it shows whether the job has ended."""
        self._tree_operation: TreeTake | None = None
        self._storage: TakeStorage | None = None
        self._budget: ShadowBudget | None = None
        self._at_rest = FilesAtRest()
        self._store_seconds_before_pause = 0.0

        # Set in the pause.
        self._unheld: list[InTransitEnd] = []
        """TCP connection ends in other trees that criu could not dump, since no descriptor holds them (not
        yet accepted, or closed), and whose other end this tree may hold.
        """
        self._store_seconds_in_pause = 0.0
        self._pause_end = 0.0

        # Set after the pause, or after a failure.
        self._sends_outline = False
        """Whether PAGES returns a summary of the tree's metadata. It does if the digest was answered."""
        self._agents_upload = False
        self._criu_died = False

    def run_phase(self, phase: Phase) -> JsonObject:
        handlers = take_messages.PLAN.run_by(self.plan) if self._request.plan_only else self._handlers()
        if phase in PAUSING:
            self._probes.begin(self._record)
        elif not self._request.stop:
            self._probes.end()
        with self._excusing_criu():
            result = handlers[phase]() or {}
        # By the end of the phase before PAGES the tree runs again, so the digest adds nothing to its pause.
        if self._request.digests_connections and (phase, Phase.PAGES) in pairwise(self._request.phases):
            digest = self._connections.digest(self._tree_take.dumped_sockets())
            return {**result, **PauseEndResult(connections=digest)}
        return result

    def _handlers(self) -> dict[Phase, PhaseHandler]:
        return {
            **take_messages.OPEN.run_by(self._open),
            Phase.STOP: self._stop_tree,
            **take_messages.SKELETON.run_by(self._skeleton),
            **take_messages.SHADOW.run_by(self._shadow),
            **take_messages.GO.run_by(self._go),
            **take_messages.PAGES.run_by(self._pages),
            **take_messages.UPLOAD.run_by(self._drain_cache),
        }

    @property
    def _is_in_cluster(self) -> bool:
        return self._context.confer is not None

    @property
    def _tree_take(self) -> TreeTake:
        assert self._tree_operation is not None, "OPEN comes first"
        return self._tree_operation

    # -- before the pause ---------------------------------------------------------------

    def check(self) -> list[Finding]:
        """Return the findings of preflight alone. Unlike :meth:`plan`, this predicts nothing, and so measures
        nothing of this machine and reads none of the job's files.
        """
        _, _, findings = self._examine_tree(gpu_seconds_per_byte=0.0)
        return findings

    def _examine_tree(self, gpu_seconds_per_byte: float) -> tuple[TreeTake, TreeSize, list[Finding]]:
        """Return the take of the running tree, which has not begun; the tree's size; and the findings."""
        request = self._request
        slurm_refusals.check_signal(self._record)
        pod_refusals.check_signal(self._record)
        slurm_refusals.check_mpi(self._record)
        slurm_refusals.check_steps(self._record)
        tree = trees.find(self._root)
        self._root_start = procfs.read_stat(self._root).starttime
        if self._record and mirror_budget(self._record.labels):
            detach_ranks(member.pid for member in tree.living)  # a dump would fail at the mirror's files

        size = tree_size.read(tree, self._settings.library_copies)
        limits = deadlines.take_limits(
            DeadlineInputs(size.processes, size.private_bytes, size.connections),
            self._settings.pause_limit,
            stop=request.stop,
            gpu_seconds_per_byte=gpu_seconds_per_byte,
        )
        only_local = sees_only_local(request.tree, self._record.labels if self._record else {})
        tree_take = self._kind(
            tree,
            criu=find_criu(),
            name=self._context.name,
            limits=limits,
            log_level=self._settings.criu_log_level,
            guard_log=self._context.guard_log,
            fault=request.fault,
            alone=not self._is_in_cluster,
            carry_size=self._settings.carry_size,
            library_bytes=self._settings.library_copies,
            at_rest=self._at_rest,
            scope=footprint_scope(self._settings, environment_of(self._root), only_local=only_local),
        )
        findings = self._filter_findings(tree_take, tree_take.preflight(size))
        # For a trusted owner, the administrator has accepted that the container could trace criu.
        if self._settings.trusts(tree_take.container):
            findings = [finding for finding in findings if finding.code != preflight_checks.PTRACE_CODE]
        return tree_take, size, findings

    def _examine_and_predict(self, predictor: TakePredictor) -> tuple[TreeTake, Prediction]:
        """Put the findings and the predicted cost into the report, and set the shadows' budget.

        :raises PreflightRefusedError: a finding refuses the take, and this is no dry run.
        """
        started_at = runtime.monotonic()
        request = self._request
        report = self.report
        with kept_detached(self._context.store, self._record, plan_only=request.plan_only):
            tree_take, size, findings = self._examine_tree(predictor.rates.gpu_seconds_per_byte)
        tree = tree_take.tree
        findings += self._same_step_findings(tree)
        if not request.plan_only:
            findings = [finding for finding in findings if finding.severity is not Severity.OK]

        spent_seconds = 0.0 if request.plan_only else started_at - self._context.begun
        size = replace(
            size, gpu_bytes=tree_take.gpu_bytes, carried_bytes=size.carried_bytes + tree_take.large_file_bytes
        )
        size = self._count_gpus(tree_take, size)
        self._budget = ShadowBudget(tree, size, writer_memory(self._settings))
        findings += self._budget.findings(goes_on=not request.stop)
        size = replace(size, read_in_pause_bytes=0 if request.stop else self._budget.read_in_pause_bytes)
        predicted = predictor.predict(size, spent_seconds)
        report.findings = findings + store_space_findings(self._settings, predicted)
        report.predicted = predicted
        report.processes = len(tree.living)
        report.preflight_seconds = runtime.monotonic() - started_at

        if not request.plan_only:
            refusals = remaining_refusals(report.findings, force=request.force)
            if refusals:
                raise PreflightRefusedError(refusals)
        return tree_take, predicted

    def _same_step_findings(self, tree: trees.Tree) -> list[Finding]:
        if not (self._record and wants_same_step(self._record.labels)):
            return []
        findings = before_take((member.pid for member in tree.living), plan_only=self._request.plan_only)
        if not findings and not self._request.plan_only:  # remove what a dead `recover` has left
            drop_rescues(self._settings.state_dir, self._request.job, timedelta(hours=1))
        return findings

    def _count_gpus(self, tree_take: TreeTake, facts: TreeSize) -> TreeSize:
        """A hook for adding to a tree's size how its GPU memory is copied."""
        return facts

    def _filter_findings(self, tree_take: TreeTake, findings: list[Finding]) -> list[Finding]:
        """A hook for dropping preflight findings that don't apply to this take. This class keeps all; the
        subclass for NCCL drops those that destroying the communicators will resolve.
        """
        return findings

    def plan(self) -> TreeReportJson:
        """Return the preflight findings and the predicted pause and size of a take (`take --plan`), without
        stopping the job.
        """
        predictor = TakePredictor(self._request.job, self._settings)
        tree_take, predicted = self._examine_and_predict(predictor)
        # The prediction reads the job's files, which would break a write lease (fcntl(2)) on one of them.
        has_write_lease = any(finding.code == "write-lease" for finding in self.report.findings)
        if not has_write_lease and not remaining_refusals(self.report.findings, force=True):
            self.report.findings += restorability.predicted_findings(
                tree_take.tree, goes_on=not self._request.stop, carry_size=self._settings.carry_size
            )
        if self._request.collapse:
            self.report.collapsing = predictor.planned_collapse(tree_take.tree, predicted)
        plan = self.report.to_json()
        if tree_take.gpu_bytes:
            plan["planned_copy"] = dict(cast("GpuTreeTake", tree_take).planned_copy())
        return plan

    def _preflight(self) -> PreflightResult:
        """Inspect the tree and refuse what can't be taken, before anything is stopped."""
        recover_dead_operations(self._root)
        # The storage comes first, so that its threads have settled by the time of the pause.
        self._storage = TakeStorage(
            self._request, self._context, owner_of(self._record) if self._record else ROOT
        )
        predictor = TakePredictor(self._request.job, self._settings)
        evidence = []
        tree_take, predicted = self._examine_and_predict(predictor)
        # To collapse is to merge the job's small pages into huge pages, which are quicker to fork.
        if self._request.collapse:
            self._context.stage("collapse")
            self.report.collapsing = predictor.collapse(tree_take.tree, predicted)
            collapsed = self.report.collapsing.collapse.collapsed
            if collapsed:
                evidence = [
                    f"{collapsed * tree_size.HUGE_BYTES >> 20} MiB were already turned into huge pages"
                ]
            # Again, since collapsing may have taken long.
            tree_take, predicted = self._examine_and_predict(predictor)
        if not self._request.stop:
            refuse_if_too_long(
                predicted, self._settings.pause_limit, [*evidence, *self._why_stored_in_pause()]
            )

        if self._store_files(tree_take) > deadlines.PREFLIGHT_HOLDS.total_seconds():
            # The job has had time to change, and more files may have come to rest.
            tree_take, predicted = self._examine_and_predict(predictor)
            self._store_files(tree_take)

        assert self._budget is not None
        self._tree_operation = tree_take
        self._storage.begin(tree_take, self._budget.spare_bytes)
        self._context.stage("pause")
        return self._preflight_report(predicted)

    def _store_files(self, tree_take: TreeTake) -> float:
        """Store the tree's files that are at rest, and return the seconds that took; 0 if it has none."""
        assert self._storage is not None
        started_at = runtime.monotonic()
        self._storage.store_files(tree_take)
        seconds = runtime.monotonic() - started_at if self._at_rest.tried else 0.0
        self._store_seconds_before_pause += seconds
        return seconds

    def _preflight_report(self, predicted: Prediction) -> PreflightResult:
        container = self._tree_take.container
        record = self._record
        # The coordinator's record of the job has the former addresses, whose number grows with the job.
        if record and self._is_in_cluster:
            record = replace(record, former_addresses={})
        findings = self.report.findings
        if self._request.digests_connections:
            findings = self._connections.hold_back(findings)
        result: PreflightResult = {
            "predicted": cast(PredictionJson, predicted.to_json()),
            "findings": [finding.to_json() for finding in findings],
            "processes": self.report.processes,
            "record": cast(JobRecordJson, asdict(record)) if record else None,
            "original": {  # a restore asks whether it still lives
                "pid": self._root,
                "starttime": self._root_start,
                "boot": procfs.boot_id(),
                "space": procfs.own_pid_namespace(),
            },
        }

        if container:
            return {
                "container": cast(ContainerJson, container.to_json()),
                "owner": container.owner,
                **result,
            }
        return result

    def _why_stored_in_pause(self) -> list[str]:
        """Return why pages are expected to be stored within the pause; empty if they are not."""
        return list(map(str, self._budget.findings(goes_on=True))) if self._budget else []

    def _open(self) -> PreflightResult:
        preflight_result = self._preflight()
        self._tree_take.open()
        return preflight_result

    # -- the pause ----------------------------------------------------------------------

    def _stop_tree(self) -> None:
        self._tree_take.stop()
        self.stopped_since = self._tree_take.times.begin

    def _skeleton(self) -> DumpResult:
        self._tree_take.skeleton()
        # The job may have got its stop signal since preflight, or have started a step.
        slurm_refusals.check_signal(self._record)
        slurm_refusals.check_steps(self._record)
        pod_refusals.check_signal(self._record)
        return {**self._tree_take.drain.facts, "unread_terminals": self._tree_take.unread_terminals()}

    def receive_input(self, data: ShadowInput | PagesInput | UploadInput) -> None:
        # The input of PAGES is the answer to the digest, under `unbalanced`.
        if "is_left_to_agents" in data:
            self._agents_upload = data["is_left_to_agents"]
        elif "unbalanced" in data:
            self._connections.unbalanced = frozenset(data["unbalanced"])
            self._sends_outline = True
        else:
            self._unheld = [InTransitEnd(*end) for end in data["unheld"]]

    def _shadow(self) -> ShadowResult:
        tree_take = self._tree_take
        tree_take.drain.refuse_awaited(self._unheld)
        tree_take.shadow()
        # With --stop the job changes no more pages, so its shadows cost no memory.
        budget = None if self._request.stop else self._budget
        if budget is not None and not budget.fits_whole(tree_take.tree):
            self._store_in_pause(budget)
        return {"without_shadow": tree_take.without_shadow}

    def _store_in_pause(self, budget: ShadowBudget) -> None:
        """Store pages while the job is still paused, until the shadows fit into the memory that is left. This
        is part of the phase SHADOW, so the other nodes wait, and every deadline of the pause applies.
        """
        assert self._storage is not None
        tree_take = self._tree_take
        started_at = runtime.monotonic()
        was_predicted = bool(self._why_stored_in_pause())
        if not was_predicted:  # at preflight, the shadows still seemed to fit
            tree_take.notes.append(GROWN)
        try:
            self._storage.upload.store_until_shadows_fit(
                budget, tree_take.times.begin + self._settings.pause_limit.total_seconds()
            )
        except CwError as error:
            error.evidence += self._why_stored_in_pause()
            raise
        tree_take.times.mark("shadowed")
        self._store_seconds_in_pause = runtime.monotonic() - started_at

    def _go(self) -> PauseEndResult:
        if not self._request.stop:
            self._tree_take.go()
        return self._pause_over()

    def _pause_over(self) -> PauseEndResult:
        tree_take = self._tree_take
        self.stopped_since = None
        self._pause_end = runtime.monotonic()
        self.report.pause_seconds = None if self._request.stop else round(tree_take.times.went, 6)
        self.report.times = tree_take.times.to_json()
        return {"times": self.report.times, "notes": list(map(str, tree_take.notes))}

    # -- after the pause ----------------------------------------------------------------

    def _pages(self) -> PagesResult:
        tree_take = self._tree_take
        storage = self._storage
        report = self.report
        assert storage is not None
        report.without_shadow = list(tree_take.without_shadow)
        report.criu = tree_take.plugin_stats
        self._context.stage("pages")
        started_at = runtime.monotonic()
        reported_note_count = len(tree_take.notes)
        tree_take.within_job = self._connections.within_job()
        manifest = self._store_rest(storage)
        tree_take.notes += storage.findings()
        report.findings += tree_take.notes
        report.stats = storage.writer.stats
        report.extra_memory_bytes = tree_take.extra_memory_bytes
        self._note_time()

        findings = self._connections.unmatched_findings() + tree_take.notes[reported_note_count:]
        seconds = runtime.monotonic() - started_at + self._store_seconds_before_pause
        result = cast(PagesResult, storage.result(manifest, report.extra_memory_bytes, seconds))
        result["findings"] = [finding.to_json() for finding in findings]
        node_bound = [finding.evidence for finding in report.findings if finding.variant == NEEDS_NODE]
        if node_bound:
            result["needs_node"] = node_bound[0]
        metadata = storage.upload.metadata
        if footprint.KEY in metadata and not self._request.stop:
            result["forecast"] = forecast(tree_take.writes(), metadata, storage.previous_metadata)
        if self._sends_outline:
            result["outline"] = self._connections.outline(as_tree_metadata(metadata))
        return result

    def _store_rest(self, storage: TakeStorage) -> ManifestRef:
        """Store what the pause has not, and learn from that what the job's memory costs."""
        assert self._budget is not None
        tree_take = self._tree_take
        try:
            manifest = storage.finish()
        except (MemoryShortError, ShadowKilledForMemoryError):
            self._budget.note_shadow_cost(None)
            raise
        has_run_beside_shadows = not (self._request.stop or self._store_seconds_in_pause)
        if has_run_beside_shadows:
            self._budget.note_shadow_cost(tree_take.extra_memory_bytes)
        page_bytes = storage.upload.page_bytes - storage.writer.stats.zero_bytes
        tree_take.notes += self._budget.restore_findings(page_bytes)
        return manifest

    def _drain_cache(self) -> take_messages.PacksChecked:
        assert self._storage is not None
        return {} if self._agents_upload else self._storage.drain_cache()

    def _note_time(self) -> None:
        now = runtime.monotonic()
        earlier_seconds = self._store_seconds_before_pause + self._store_seconds_in_pause
        self.report.store_seconds = now - self._pause_end + earlier_seconds
        self.report.durable_seconds = now - self._context.begun

    def finish(self, *, durable: bool) -> None:
        """Clean up. With `--stop`, kill the tree if its snapshot is durable, and resume it otherwise."""
        if self._request.plan_only:
            return
        self._note_time()
        tree_take = self._tree_take
        if not self._request.stop:
            tree_take.end()
        elif durable:
            self._kill_saved_tree(tree_take)
        else:
            _log.info("the tree runs on despite --stop: it is to get a signal, or has no usable snapshot")
            tree_take.abort()
        self._probes.end()
        self._close_storage()

    def _kill_saved_tree(self, tree_take: TreeTake) -> None:
        _log.info("killing the tree for --stop: its snapshot is durable")
        if self._record is not None:
            mark_saved(self._record)
            kill_root(self._record)
        tree_take.kill()
        self.report.stopped_job = True
        tree_take.end()
        if self._record is not None and not self._record.standby:
            wait_for_status(self._record, deadlines.STOP_GRACE)  # or a restore would find it running

    def undo(self, error: BaseException | None = None) -> None:
        self.stopped_since = None
        self._criu_died |= isinstance(error, CriuDiedError)
        try:
            if self._tree_operation is not None:
                self.report.times = self._tree_operation.times.to_json()
                self._context.keep_log(self._tree_operation.log, error)
                with self._excusing_criu():
                    self._tree_operation.abort()
        finally:
            self._probes.end()
            self._close_storage()

    def _close_storage(self) -> None:
        if self._storage is not None:
            self._storage.close()

    # -- after a failure ----------------------------------------------------------------

    @contextmanager
    def _excusing_criu(self) -> Iterator[None]:
        """Report no harm if the job has merely ended. criu runs in its pid namespace, and dies with it."""
        try:
            yield
        except CriuDiedError as error:
            if self._job_ended() and self._record and not has_crashed(self._record):
                raise JobEndedError(cause=error.message, evidence=error.evidence) from error
            raise

    def _explain_before_start(self, error: BaseException) -> BaseException:
        if not isinstance(error, trees.TreeGoneError | procfs.ProcessGoneError):
            return error
        was_seen_alive = self._root_start != 0
        if was_seen_alive and self._job_ended():
            return JobEndedError(cause=error.message)
        return error

    def explain(self, error: BaseException) -> BaseException:
        """Turn the cause of a failed take into an error that also says whether the job still runs. Call this
        after :meth:`undo`, and only for a job that has just this one tree.
        """
        if self._tree_operation is None:  # it was never touched
            return self._explain_before_start(error)
        if isinstance(error, OSError):
            error = SystemFailedError(error)
        if not isinstance(error, CwError):
            cause = f"{type(error).__name__}: {error}"
            if self._job_ended():
                return JobEndedError(cause=cause)
            return InternalError(what=f"{cause}; the job runs on")

        error.evidence += map(str, self._tree_operation.notes)
        if isinstance(error, JobEndedError):
            return error
        if self._job_ended():
            criu_died = self._criu_died or isinstance(error, CriuDiedError)
            # criu's death may be what has ended the job, so that error must not be hidden.
            if criu_died and (not self._record or has_crashed(self._record)):
                error.evidence.append("the job has ended")
                return error
            return JobEndedError(cause=error.message, evidence=error.evidence)

        resumed = self.report.pause_seconds is not None
        return error_for_running_job(error, resumed=resumed, stop=self._request.stop)

    def _job_ended(self) -> bool:
        return not procfs.is_running(self._root, self._root_start)
