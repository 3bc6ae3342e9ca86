"""Logs, counts and announces a successful recovery, whoever has run it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.healing.decisions import HealingState
from cw_snapshot.coordinator.policy.healing.outages import (
    Outage,
)
from cw_snapshot.coordinator.policy.healing.supervisor import JobSupervisor
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.operation_types import OperationResultJson, TreeMoveJson
from cw_snapshot.coordinator.recovery.wording import redone_text
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.errors import CwError
from cw_snapshot.storage.format.commit import snapshot_time

NODE_LOSS = "node loss"
"""The cause in the events and alerts about a recovery."""


def report_recovery(
    supervisor: JobSupervisor,
    state: HealingState,
    report: OperationResultJson,
    evidence: Sequence[str],
    waited: float,
) -> None:
    """Log and announce a successful `recover` from its report.

    :param waited: the seconds from when the job was last seen alive until the command began.
    """
    redone = report["redone_seconds"]
    steps = report["redone_steps"]
    outage_seconds = report["death_to_first_step_seconds"] or report["death_to_running_seconds"]
    assert redone is not None
    assert outage_seconds is not None
    qualifier = "at least " if report.get("death_timed_by") in ("command", "log") else ""
    if report.get("death_timed_by") == "command":  # the runner knew of the loss before the command did
        outage_seconds += waited
    state = replace(state, redone_seconds=redone, outage_seconds=outage_seconds)
    parts = merge_lines(f"{node} is dead ({proof})" for node, proof in report["proofs"].items())
    parts += _routes(report["trees"])
    parts.append(f"down for {qualifier}{outage_seconds:.1f} s")
    replay = report.get("same_step")
    if replay:
        steps_lost = replay["steps_lost"]
        counts = f"{steps_lost} steps lost, {replay['computed_steps']} computed again"
        parts.append(f"a rollback: {replay['reason']}" if steps_lost is None else counts)
    parts.append(f"{redone_text(redone, steps)} of work to redo")
    supervisor.lost = ()
    supervisor.log(f"recovered from the {report['level']} snapshot {report['snapshot']}: {'; '.join(parts)}")
    supervisor.report_success(state, NODE_LOSS, evidence, "recover", report)


def report_unseen_recovery(supervisor: JobSupervisor, job: ClusterJob, outage: Outage) -> None:
    """Report a recovery whose command this runner did not see end: that of a runner that was killed, or a
    user's. The job's record tells most of what the command's report would.
    """
    from cw_snapshot.coordinator.recovery.reports import RecoverReport  # it imports gRPC

    state = supervisor.state
    report = RecoverReport(
        job.id,
        recovered=True,
        lost_nodes=outage.nodes,
        snapshot=job.restored_from,
        incarnation=job.incarnation,
    )
    report.trees = [
        {"tree": tree, "from": outage.trees.get(str(tree), node), "to": node}
        for tree, node in enumerate(job.nodes)
    ]
    parts = _routes(report.trees)
    with dropping(CwError, ValueError):
        started_at = datetime.fromisoformat(outage.started).timestamp()
        restored_at = datetime.fromisoformat(job.started).timestamp()
        kept_until = max(started_at, snapshot_time(job.restored_from).timestamp())
        redone = round(max(0.0, outage.since - kept_until), 1)
        down = round(max(0.0, restored_at - outage.since), 1)
        report.redone_seconds = redone
        report.death_to_running_seconds = down
        state = replace(state, redone_seconds=redone, outage_seconds=down)
        parts += [f"down for at least {down:.1f} s", f"about {redone_text(redone, None)} of work to redo"]
    other_actors = "by its containers, or by hand" if job.in_containers else "by hand"
    parts.append("by an earlier runner's command, or by hand" if state.recovering else other_actors)
    supervisor.log(f"recovered from the snapshot {job.restored_from}: {'; '.join(parts)}")
    state = state.with_count("recover:ok") if state.recovering else state
    supervisor.report_success(state, NODE_LOSS, outage.evidence, "recover", report.to_json())


def _routes(trees: Sequence[TreeMoveJson]) -> list[str]:
    return merge_lines(
        dict.fromkeys(f"{tree['from']} -> {tree['to']}" for tree in trees if tree["from"] != tree["to"])
    )
