"""The words in which the status page and `cluster savings` give the savings and their method."""

from __future__ import annotations

from cw_snapshot._text import span_text
from cw_snapshot.coordinator.admin.status.savings import RestartBaseline, Savings


def saved_text(savings: Savings) -> str:
    """Return the saving in GPU-hours, or in node-hours if no job had GPUs."""
    if savings.has_gpus:
        return f"{savings.gpu_hours_saved:z,.1f} GPU-hours"
    return f"{savings.node_hours_saved:z,.1f} node-hours"


def method_lines(baseline: RestartBaseline) -> list[str]:
    """Return the sentences that say how the saving is estimated."""
    return [
        "A failure's cost is measured: the time that the job was down, plus the work that it did again.",
        f"Without cw-snapshot, a job is assumed to write a checkpoint every "
        f"{span_text(baseline.checkpoint_seconds)} and to restart in {span_text(baseline.restart_seconds)}.",
        "A failure would then cost that restart and half an interval, or all the job's work if that is less.",
        "The saving is the difference, times the job's GPUs or nodes.",
        "Each resume counts as a failure, also after a preemption, a drain or the job's end.",
        "Live migrations are not counted, and neither are the pauses for snapshots or checkpoints.",
    ]
