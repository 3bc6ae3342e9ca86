"""The take of one tree, phase by phase."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import asdict, replace

from cw_snapshot.coordinator.node.operations.cleanup import recover_dead_operations
from cw_snapshot.coordinator.node.operations.participant import OperationContext, Participant
from cw_snapshot.coordinator.node.operations.refusals import remaining_refusals
from cw_snapshot.coordinator.node.operations.take_errors import (
    JobEndedError,
    SnapshotLostError,
    TakeAbortedError,
    refuse_if_too_long,
)
from cw_snapshot.coordinator.node.operations.take_predictor import TakePredictor
from cw_snapshot.coordinator.node.operations.take_report import TreeTakeReport
from cw_snapshot.coordinator.node.operations.upload import (
    TreeUpload,
    default_memory,
    store_space_findings,
    tree_writer,
)
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs
from cw_snapshot.coordinator.protocol.node_requests import NodeTakeRequest
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.coordinator.records.jobs.standbys import mark_saved
from cw_snapshot.coordinator.records.jobs.termination import kill_root, killed_on_purpose
from cw_snapshot.coordinator.records.owners import ROOT, owner_of
from cw_snapshot.errors import CwError, ExitCode, InternalError, SystemFailedError
from cw_snapshot.snapshot.containers import preflight_checks
from cw_snapshot.snapshot.cost import tree_size
from cw_snapshot.snapshot.cost.predict import Prediction
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.criu.session import CriuDiedError
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.preflight import restorability
from cw_snapshot.snapshot.preflight.job.job_checks import PreflightRefusedError
from cw_snapshot.snapshot.preflight.job.shadow_budget import GROWN, ShadowBudget
from cw_snapshot.snapshot.take.tree_take import TreeTake
from cw_snapshot.snapshot.tcp.in_transit import InTransitEnd
from cw_snapshot.storage.write.writer import TreeWriter


class TakeParticipant(Participant):
    """:raises CwError: the job does not run here."""

    _kind = TreeTake

    def __init__(self, order: NodeTakeRequest, place: OperationContext) -> None:
        self._order = order
        self._place = place
        self._settings = place.settings
        self._record = None if order.root else place.store.running(order.job)
        self._root = self._record.root_pid if self._record else order.root
        self._root_start = 0
        """With the pid, it shows whether the job has ended."""
        self._node: TreeTake | None = None
        self._writer: TreeWriter | None = None
        self._storing: TreeUpload | None = None
        self._budget: ShadowBudget | None = None
        self._pause_end = 0.0
        self._stored_in_pause = 0.0
        """Seconds."""
        self._criu_died = False
        self.pause_limit = place.settings.pause_limit.total_seconds()
        self._unheld: list[InTransitEnd] = []
        """Ends of connections that other trees' dumps have left out."""
        self.report = TreeTakeReport(order.job)

    def run_phase(self, phase: Phase) -> Facts:
        return self._plan() if self._order.plan_only else self._handlers()[phase]()

    def _handlers(self) -> dict[Phase, Callable[[], Facts]]:
        return {
            Phase.OPEN: self._open,
            Phase.STOP: self._stop_tree,
            Phase.SKELETON: self._skeleton,
            Phase.SHADOW: self._shadow,
            Phase.GO: self._go,
            Phase.PAGES: self._pages,
            Phase.UPLOAD: self._upload,
        }

    @property
    def _tree_take(self) -> TreeTake:
        assert self._node is not None, "OPEN comes first"
        return self._node

    # -- before the pause ---------------------------------------------------------------

    def _inspect(self, expectation: TakePredictor) -> tuple[TreeTake, Prediction]:
        """Run preflight on the tree as it is now, and predict its take. Nothing is stopped."""
        begun, order, report = time.monotonic(), self._order, self.report
        tree = trees.find(self._root)
        self._root_start = procfs.read_stat(self._root).starttime
        facts = tree_size.read(tree, self._settings.library_copies)
        limits = deadlines.take_limits(
            DeadlineInputs(facts.processes, facts.private_bytes, facts.connections),
            self._settings.pause_limit,
            stop=order.stop,
            gpu_seconds_per_byte=expectation.rates.gpu_seconds_per_byte,
        )
        node = self._kind(
            tree,
            criu=find_criu(),
            name=self._place.name,
            limits=limits,
            log_level=self._settings.criu_log_level,
            guard_log=self._place.guard_log,
            fault=order.fault,
            alone=self._place.confer is None,
            carry_size=self._settings.carry_size,
            library_bytes=self._settings.library_copies,
        )
        findings = self._filter_findings(node.preflight(facts))
        if self._settings.trusts(node.container):
            findings = [one for one in findings if one.code != preflight_checks.PTRACE_CODE]
        findings = [one for one in findings if order.plan_only or one.severity is not Severity.OK]
        spent = 0.0 if order.plan_only else begun - self._place.begun
        facts = replace(
            facts, gpu_bytes=node.gpu_bytes, carried_bytes=facts.carried_bytes + node.large_file_bytes
        )
        self._budget = ShadowBudget(tree, facts, self._settings.limit_memory or default_memory())
        findings += self._budget.findings(goes_on=not order.stop)
        facts = replace(facts, read_in_pause_bytes=0 if order.stop else self._budget.read_in_pause_bytes)
        predicted = expectation.predict(facts, spent)
        report.findings, report.predicted = (
            findings + store_space_findings(self._settings, predicted),
            predicted,
        )
        report.processes = len(tree.living)
        report.preflight_seconds = time.monotonic() - begun
        if not order.plan_only and (bad := remaining_refusals(report.findings, force=order.force)):
            raise PreflightRefusedError(bad)
        return node, predicted

    def _filter_findings(self, findings: list[Finding]) -> list[Finding]:
        """The findings that count for this kind of take."""
        return findings

    def _plan(self) -> Facts:
        expectation = TakePredictor(self._order.job, self._settings)
        node, predicted = self._inspect(expectation)
        leased = any(one.code == "write-lease" for one in self.report.findings)  # reading would break it
        if not (leased or remaining_refusals(self.report.findings, force=True)):
            self.report.findings += restorability.predicted_findings(
                node.tree, goes_on=not self._order.stop, carry_size=self._settings.carry_size
            )
        if self._order.collapse:
            self.report.collapsing = expectation.planned_collapse(node.tree, predicted)
        return self.report.to_json()

    def _preflight(self) -> Facts:
        """Refuse what can't be taken, while that costs the job nothing."""
        recover_dead_operations(self._root)
        place = self._place
        # First: its threads have settled by the time of the pause.
        self._writer = tree_writer(
            place.repository(),
            place.broker,
            self._settings,
            lambda stats: place.progress(stats.seen_bytes, self._storing.total if self._storing else 0),
            owner_of(self._record) if self._record else ROOT,
        )
        expectation, evidence = TakePredictor(self._order.job, self._settings), []
        node, predicted = self._inspect(expectation)
        if self._order.collapse:
            place.stage("collapse")
            self.report.collapsing = expectation.collapse(node.tree, predicted)
            if collapsed := self.report.collapsing.collapse.collapsed:
                evidence = [f"{collapsed * tree_size.HUGE_BYTES >> 20} MiB were made huge pages before"]
            node, predicted = self._inspect(expectation)  # that may have taken long
        if not self._order.stop:
            refuse_if_too_long(predicted, self._settings.pause_limit, [*evidence, *self._why_longer()])
        self._node = node
        self._storing = TreeUpload(node, self._writer, self._settings.threads, self._order.tree)
        container = node.container
        place.stage("pause")
        return {
            **({"container": container.to_json(), "owner": container.owner} if container else {}),
            "predicted": predicted.to_json(),
            "findings": [finding.to_json() for finding in self.report.findings],
            "processes": self.report.processes,
            "record": asdict(self._record) if self._record else None,
            "original": {  # a restore asks whether it still lives
                "pid": self._root,
                "starttime": self._root_start,
                "boot": procfs.boot_id(),
                "space": procfs.own_pid_namespace(),
            },
        }

    def _why_longer(self) -> list[str]:
        return list(map(str, self._budget.findings(goes_on=True))) if self._budget else []

    def _open(self) -> Facts:
        facts = self._preflight()
        self._tree_take.open()
        return facts

    # -- the pause ----------------------------------------------------------------------

    def _stop_tree(self) -> Facts:
        self._tree_take.stop()
        self.stopped_since = self._tree_take.times.begin
        return {}

    def _skeleton(self) -> Facts:
        self._tree_take.skeleton()
        return self._tree_take.drain.facts

    def receive_input(self, facts: Facts) -> None:
        self._unheld = [InTransitEnd(*one) for one in facts.get("unheld", ())]

    def _shadow(self) -> Facts:
        node, budget = self._tree_take, self._budget
        node.drain.refuse_awaited(self._unheld)
        node.shadow()
        if budget is not None and not self._order.stop and not budget.fits_whole(node.tree):
            self._store_in_pause(budget)
        return {"without_shadow": node.without_shadow}

    def _store_in_pause(self, budget: ShadowBudget) -> None:
        """Part of SHADOW, so the other nodes wait, and every deadline of the pause applies."""
        assert self._storing is not None
        node, begun = self._tree_take, time.monotonic()
        if not self._why_longer():
            node.notes.append(GROWN)
        try:
            self._storing.store_until_shadows_fit(
                budget, node.times.begin + self._settings.pause_limit.total_seconds()
            )
        except CwError as error:
            error.evidence += self._why_longer()
            raise
        node.times.mark("shadowed")
        self._stored_in_pause = time.monotonic() - begun

    def _go(self) -> Facts:
        if not self._order.stop:
            self._tree_take.go()
        return self._pause_over()

    def _pause_over(self) -> Facts:
        node = self._tree_take
        self.stopped_since, self._pause_end = None, time.monotonic()
        self.report.pause_seconds = None if self._order.stop else round(node.times.went, 6)
        self.report.times = node.times.to_json()
        return {"times": self.report.times, "notes": list(map(str, node.notes))}

    # -- after the pause ----------------------------------------------------------------

    def _pages(self) -> Facts:
        node, writer, report = self._tree_take, self._writer, self.report
        assert writer is not None and self._storing is not None
        report.without_shadow, report.criu = list(node.without_shadow), node.plugin_stats
        self._place.stage("pages")
        begun, reported = time.monotonic(), len(node.notes)
        manifest = self._storing.finish()
        report.findings += node.notes
        report.stats, report.extra_memory_bytes = writer.stats, node.extra_memory_bytes
        self._note_time()
        troubles = self._place.behind().troubles if self._place.behind else []
        return {
            **({"uncached": troubles[0]} if troubles else {}),
            "manifest": manifest.digest,
            "size": manifest.size,
            "index": manifest.index,
            "findings": [finding.to_json() for finding in node.notes[reported:]],
            "stats": asdict(report.stats),
            "extra_memory_bytes": report.extra_memory_bytes,
            "seconds": round(time.monotonic() - begun, 3),
        }

    def _upload(self) -> Facts:
        assert self._place.behind is not None
        self._place.behind().drain(self._place.progress)
        return {}

    def _note_time(self) -> None:
        now = time.monotonic()
        self.report.store_seconds, self.report.durable_seconds = (
            now - self._pause_end + self._stored_in_pause,
            now - self._place.begun,
        )

    def finish(self, *, durable: bool) -> None:
        """With `stop` and a durable snapshot, kill the tree: now, and never before."""
        if self._order.plan_only:
            return
        self._note_time()
        node = self._tree_take
        if self._order.stop and not durable:
            node.abort()
        else:
            if self._order.stop:
                if self._record is not None:
                    mark_saved(self._record)
                    kill_root(self._record)
                node.kill()
                self.report.stopped_job = True
            node.end()
        self._close_writer()

    def undo(self, error: BaseException | None = None) -> None:
        self.stopped_since = None
        self._criu_died |= isinstance(error, CriuDiedError)
        try:
            if self._node is not None:
                self.report.times = self._node.times.to_json()
                self._place.keep_log(self._node.log, error)
                self._node.abort()
        finally:
            self._close_writer()

    def _close_writer(self) -> None:
        if self._storing is not None:
            self._storing.close()
        if self._writer is not None:
            self._writer.close()
            self._writer = None
            if self._place.behind:
                self._place.behind().close()

    # -- after a failure ----------------------------------------------------------------

    def explain(self, error: BaseException) -> BaseException:
        """After :meth:`undo` of a job's only tree: the error that says what became of the job."""
        if self._node is None:  # it was never touched
            gone = isinstance(error, trees.TreeGoneError | procfs.ProcessGoneError)
            if isinstance(error, CwError) and gone and self._root_start and self._job_ended():
                return JobEndedError(cause=error.message)
            return error
        if isinstance(error, OSError):
            error = SystemFailedError(error)
        if not isinstance(error, CwError):
            cause = f"{type(error).__name__}: {error}"
            return (
                JobEndedError(cause=cause)
                if self._job_ended()
                else InternalError(what=f"{cause}; the job runs on")
            )
        error.evidence += map(str, self._node.notes)
        if self._job_ended():
            criu_died = self._criu_died or isinstance(error, CriuDiedError)
            if criu_died and not (self._record and killed_on_purpose(self._record)):
                error.evidence.append("the job has ended")
                return error
            return JobEndedError(cause=error.message, evidence=error.evidence)
        resumed = self.report.pause_seconds is not None
        if error.exit_code is ExitCode.HARMED or (error.exit_code is ExitCode.REFUSED and not resumed):
            return error
        if error.exit_code is ExitCode.ABORTED and not (resumed or self._order.stop):
            return error
        kind = SnapshotLostError if resumed else TakeAbortedError
        return kind(cause=error.message, evidence=error.evidence, fix=error.fix or "take again.")

    def _job_ended(self) -> bool:
        try:
            root = procfs.read_stat(self._root)
        except procfs.ProcessGoneError:
            return True
        return root.starttime != self._root_start or root.state in "ZX"
