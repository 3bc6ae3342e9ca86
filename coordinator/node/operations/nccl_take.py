"""One node's part of the take of a job that may use NCCL (docs/internals/nccl.md)."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import timedelta
from typing import cast

from cw_snapshot.coordinator.node.operations.gpu_take import GpuTakeParticipant
from cw_snapshot.coordinator.node.operations.participant import OperationContext
from cw_snapshot.coordinator.node.operations.refusals import remaining_refusals
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages import take as take_messages
from cw_snapshot.coordinator.protocol.messages.phase_keys import PhaseHandler
from cw_snapshot.coordinator.protocol.messages.quiesce import (
    QuiesceReply,
    QuiesceReport,
    QuiesceStep,
    RankGroupJson,
    RankStatus,
)
from cw_snapshot.coordinator.protocol.messages.take import PauseEndResult
from cw_snapshot.coordinator.protocol.nic_choice import BUSY_REPORT, QuiesceRounds
from cw_snapshot.coordinator.protocol.node_requests import NodeTakeRequest
from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import Finding, Severity, merge_similar
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.network.nccl import bootstrap_paths
from cw_snapshot.snapshot.network.nccl.control import (
    POLL_SECONDS,
    NcclFailedError,
    NcclRanks,
    NcclStatus,
    describe_statuses,
    polls,
)
from cw_snapshot.snapshot.preflight.gpu import nccl_findings
from cw_snapshot.snapshot.tcp.in_transit import DumpedConnections


class NoQuiescePointError(CwError):
    """The ranks did not reach a common point in their NCCL calls. Nothing was destroyed; the job runs on.

    Fix: take again when all ranks train. One that evaluates or saves alone holds up the others.
    """

    code = "no-cut"
    exit_code = ExitCode.ABORTED


class NcclUnreachableError(CwError):
    """The ranks don't all reach each other over any NIC on which NCCL could make its communicators anew, so a
    take would end the job. Nothing was stopped.

    Fix: repair the link, which `cw-snapshot network test` finds. To restore elsewhere instead, use
    `take --stop --force`: if that take fails, the job is lost. Jobs may use the NICs that CWSNAP_NET_IFNAME
    names, or else NCCL_SOCKET_IFNAME.
    """

    code = "nccl-unreachable"
    exit_code = ExitCode.REFUSED


class NcclRefusedError(CwError):
    """The job can't be taken even with its NCCL communicators destroyed. They were recreated; the job runs
    on.

    Fix: see each finding. `take --force` tries anyway, and may lose the job.
    """

    code = "nccl-refused"
    exit_code = ExitCode.REFUSED


class NcclLostError(CwError):
    """The job's NCCL communicators could not be recreated, so its ranks here were killed.

    Fix: `cw-snapshot stop {job}`, then `cw-snapshot restore latest:{job}`. If they only need longer, raise
    the setting `nccl_timeout`.
    """

    code = "nccl-lost"
    exit_code = ExitCode.HARMED


class NcclTakeParticipant(GpuTakeParticipant):
    """Takes one tree whose ranks use NCCL: it has them destroy their communicators before the driver locks
    the GPUs, and recreate them afterwards, also after a failure.

    If this worker dies, the ranks stop waiting for it after a while, and recreate the communicators by
    themselves.
    """

    def __init__(self, request: NodeTakeRequest, context: OperationContext) -> None:
        super().__init__(request, context)
        assert request.nccl is not None
        self._limit = self._up_limit = request.nccl
        self._lease = deadlines.nccl_lease(request.nccl)
        self._ranks = NcclRanks(())
        self._marks: dict[str, float] = {}
        """The time (CLOCK_MONOTONIC) of each NCCL event in this take, by name: calls held back (`frozen`),
        quiesce point reached (`cut`), communicators destroyed (`down`), and GPUs about to be locked
        (`locking`).
        """
        self._destroying = False
        self._lost: NcclLostError | None = None
        self._cause: list[str] = []
        self._renewing = ExitStack()

    def _handlers(self) -> dict[Phase, PhaseHandler]:
        return {
            **super()._handlers(),
            Phase.CUT: self._quiesce,
            Phase.DOWN: self._down,
            **take_messages.UP.run_by(self._up),
        }

    def _find_ranks(self) -> NcclRanks:
        return NcclRanks(member.pid for member in trees.find(self._root).living)

    def _filter_findings(self, findings: list[Finding]) -> list[Finding]:
        return nccl_findings.before_teardown(findings, self._find_ranks().send("status"))

    def _freeze(self) -> list[NcclStatus]:
        self._ranks, self._marks = self._find_ranks(), {"frozen": time.monotonic()}
        statuses = self._ranks.send(f"freeze {_ms(self._lease)}")
        self._keep_frozen()
        return statuses

    def _keep_frozen(self) -> None:
        self._renewing.close()
        self._renewing.enter_context(self._ranks.lease_renewed(self._lease / 5))

    def _choose_nics(self, confer: Callable[[QuiesceReport], QuiesceReply]) -> None:
        """Test which NICs reach the other nodes, and choose those over which the ranks will recreate their
        NCCL communicators. This is done before the pause, because testing a dead NIC takes seconds.
        """
        with bootstrap_paths.listening(self._find_ranks().send("status")) as groups:
            described = [cast(RankGroupJson, group.to_json()) for group in groups]
            reply = confer({**BUSY_REPORT, "sites": described})
            while reply["step"] == QuiesceStep.PROBE:
                patience = deadlines.nccl_probe(self._limit)
                asked = zip(groups, reply["values"], strict=True)
                reply = confer(
                    {"reached": [group.reachable_nics(targets, patience) for group, targets in asked]}
                )
        if reply["step"] == QuiesceStep.REFUSE and not (self._request.stop and self._request.force):
            raise NcclUnreachableError(evidence=reply["why"])
        if reply["step"] == QuiesceStep.BIND:
            for group, nic in zip(groups, reply["values"], strict=True):
                group.bind(nic)
            self._tree_take.notes += nccl_findings.check_nics(
                reply.get("avoided", ()), reply.get("unchecked", ())
            )

    def _quiesce(self) -> None:
        alone = QuiesceRounds(QuiesceSearch(*deadlines.quiesce_limits(self._limit)))
        confer = self._context.confer or (lambda report: alone({"": report}, time.monotonic())[""])
        self._choose_nics(confer)
        statuses = self._freeze()
        while True:
            _expect(statuses, "frozen")
            reply = confer({"statuses": [cast(RankStatus, {**one, "settings": {}}) for one in statuses]})
            if reply["step"] == QuiesceStep.FAIL:
                raise NoQuiescePointError(evidence=reply["why"])
            if reply["step"] == QuiesceStep.ARM:
                break
            if reply["step"] == QuiesceStep.RETRY:
                self._ranks.send("thaw")
                time.sleep(deadlines.QUIESCE_RETRY.total_seconds())
                statuses = self._freeze()
            elif reply["step"] == QuiesceStep.TARGET or reply["step"] == QuiesceStep.PREPARE:
                self._ranks.send(reply["step"], reply["values"])
                time.sleep(POLL_SECONDS)
                statuses = self._ranks.send("status")
            else:
                raise ValueError(f"the coordinator sent the unexpected step {reply['step']!r}")
        self._up_limit = deadlines.nccl_up(self._limit, self._tree_take.gpu_bytes)
        _expect(self._ranks.send(f"arm {_ms(self._up_limit)}", reply["values"]), "armed")
        self.stopped_since, self.pause_limit = time.monotonic(), deadlines.GPU.total_seconds()
        self._marks["cut"] = self.stopped_since

    def _down(self) -> None:
        self._destroying = True
        for _ in polls(self._limit):
            statuses = self._ranks.send("down")
            if all(status["state"] != "going-down" for status in statuses):
                break
        _expect(statuses, "down")
        if late := set(self._find_ranks().pids) - set(self._ranks.pids):
            raise NcclFailedError(pid=min(late), why="it made its first communicator during the take")
        if statuses:
            self._verify_down()
        self._marks["down"] = time.monotonic()

    def _verify_down(self) -> None:
        for _ in range(3):  # threads take a moment to exit
            time.sleep(deadlines.NCCL_WATCHDOG.total_seconds())
            found = nccl_findings.after_teardown(trees.find(self._root))
            if not (bad := remaining_refusals(found, force=self._request.force)):
                return
        raise NcclRefusedError(evidence=[str(finding) for finding in merge_similar(bad)])

    def _lock(self) -> None:
        _expect(self._ranks.send("renew"), "down")
        self._marks["locking"] = time.monotonic()
        super()._lock()

    def _hold(self) -> None:
        self._renewing.close()  # a held rank's lease stands still, and criu can't dump a waiting caller
        _expect(self._ranks.send("renew"), "down")
        super()._hold()

    def _skeleton(self) -> DumpedConnections:
        # A snapshot that lacks a rank could never be restored, yet it would be the latest.
        if gone := set(self._ranks.pids) - {member.pid for member in self._tree_take.tree.living}:
            raise NcclFailedError(pid=min(gone), why="it has exited")
        return super()._skeleton()

    def _up(self) -> PauseEndResult:
        if not self._ranks.pids:
            return {}
        if not self._request.stop:
            self._resume()
        marks, report = self._marks, self.report
        times = {name: at and at + marks["locking"] - marks["frozen"] for name, at in report.times.items()}
        times |= {name: marks[name] - marks["frozen"] for name in ("cut", "down")}
        if not self._request.stop:
            self._pause_end = time.monotonic()
            times |= {"released": times["went"], "went": self._pause_end - marks["frozen"]}
            report.pause_seconds = round(times["went"], 6)
        report.times = {name: round(at, 6) for name, at in times.items()}
        return {"times": report.times, "notes": list(map(str, self._tree_take.notes))}

    def _resume(self) -> None:
        """Have the ranks recreate their communicators. A failure is only noted here and raised at the end,
        because the snapshot may still become durable.
        """
        others_may_be_down = self._context.confer is not None and "cut" in self._marks and not self.aborted
        if not (self._destroying or others_may_be_down):
            self._ranks.try_send("thaw")
        left = self._ranks.resume(deadlines.nccl_resumed(self._up_limit))
        if any(status["state"] == "lost" for status in left):
            self._keep_frozen()  # a job that learns of the loss exits, and takes its shadows along
            self._lost = NcclLostError(job=self._request.job, evidence=describe_statuses(left))
        elif left:
            what, fix = "ranks have not confirmed that NCCL works again", "check that the job makes steps"
            self._tree_take.notes.append(
                Finding("nccl-waits", Severity.WARNING, what, "; ".join(describe_statuses(left)), fix)
            )
        self._ranks = NcclRanks(())

    def _conclude(self) -> None:
        self._resume()
        self._renewing.close()
        lost, self._lost = self._lost, None
        if lost is not None:
            with suppress(CwError):
                if not self._job_ended():
                    trees.kill(trees.find(self._root).members)
            lost.evidence += self._cause
            raise lost

    def finish(self, *, durable: bool) -> None:
        self._renewing.close()
        super().finish(durable=durable)
        if not self.report.stopped_job:
            self._conclude()

    def undo(self, error: BaseException | None = None) -> None:
        self._renewing.close()
        super().undo(error)  # if the GPUs don't come back, the lease waits for them
        if isinstance(error, CwError) and not isinstance(error, NcclLostError):
            self._cause = [f"before that: {error.message}", *error.evidence]
        if self._context.confer is None:
            self._conclude()

    def finish_undo(self) -> None:
        self._conclude()

    def explain(self, error: BaseException) -> BaseException:
        return error if isinstance(error, NcclLostError) else super().explain(error)


def _ms(time_: timedelta) -> int:
    return round(time_.total_seconds() * 1000)


def _expect(statuses: list[NcclStatus], state: str) -> None:
    for status in statuses:
        if status["refusals"]:
            raise NcclFailedError(pid=status["pid"], why=f"it uses {str(status['refusals'][0])[:100]}")
        if status["state"] != state or status["why"]:
            why = status["why"][:300] or f"it is {status['state'][:20]}, not {state}"
            raise NcclFailedError(pid=status["pid"], why=why)
