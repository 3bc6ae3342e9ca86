"""Turn the participants' results into a migration's report, and judge its predicted pause."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.operations.migration.participants import MigrationParticipants
from cw_snapshot.coordinator.operations.migration.plan import TREE_FIELDS, MigrationReport, merge_notes
from cw_snapshot.coordinator.operations.migration.rerouting import Rerouting
from cw_snapshot.coordinator.operations.phase_driver import OperationResult
from cw_snapshot.coordinator.protocol.messages import migration as migration_messages
from cw_snapshot.coordinator.protocol.messages.migration import TreeFigures
from cw_snapshot.snapshot.findings import TCP_OUTSIDE, Finding, Severity

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.migration import MigratedTreeJson


def fill_report(
    report: MigrationReport,
    done: OperationResult,
    participants: MigrationParticipants,
    rerouting: Rerouting,
    *,
    gpu: bool,
) -> None:
    """Replace the report's findings, notes and figures by what the participants have reported so far."""
    report.phase_seconds = done.durations

    findings = []
    notes = []
    for phase in done.by_phase:
        for participant, answer in done.results(migration_messages.findings_of(phase)).items():
            reported = map(Finding.from_json, answer["findings"])
            # A single tree can't tell which connections leave the job. `Rerouting` reports those.
            findings += [finding.at(participant) for finding in reported if finding.code != TCP_OUTSIDE]
            notes += [(participant, note) for note in answer.get("notes", [])]
    report.findings = findings
    report.notes = merge_notes(notes)

    last_phase = migration_messages.UP if gpu else migration_messages.GO
    resumed = done.results(last_phase)
    if len(resumed) == len(participants.nodes):
        report.pause_seconds = max(facts["pause_seconds"] for facts in resumed.values())
    report.trees = [_tree_report(tree, done, participants, rerouting) for tree in participants.destinations]
    treatments = (cut["communicators"] for cut in done.results(migration_messages.CUT).values())
    report.communicators = next(filter(None, treatments), None)
    measured = done.results(migration_messages.PRE_COPY).values()
    report.gpu_pauses = [figures["gpu_pause"] for figures in measured if "gpu_pause" in figures]


def _tree_report(
    tree: int, done: OperationResult, participants: MigrationParticipants, rerouting: Rerouting
) -> MigratedTreeJson:
    source = participants.before[tree]
    figures: TreeFigures = {}
    plan = done.results(migration_messages.PLAN).get(source)
    if plan:
        figures = {"bytes": plan["outline"]["bytes"], "processes": plan["processes"]}
    figures |= done.results(migration_messages.PRE_COPY).get(source, {})
    for name in (source, participants.after[tree]):
        figures |= done.results(migration_messages.COMPLETE).get(name, {})
    entry: MigratedTreeJson = {
        "tree": tree,
        "from": participants.nodes[tree],
        "to": participants.destinations[tree],
        "addresses": dict(rerouting.address_tables(tree).own),
    }
    for key in TREE_FIELDS:
        if key in figures:
            entry[key] = figures[key]
    return entry


def long_pause_refusals(report: MigrationReport, settings: Settings, *, gpu: bool) -> list[Finding]:
    """Return a refusal if the predicted pause is above its limit."""
    predicted = report.predicted_pause_seconds
    allowed = settings.pause_limit.total_seconds()
    if predicted is None or predicted <= allowed:
        return []
    what = f"the pause would be about {predicted:.1f} s; --max-pause allows {allowed:g} s"
    evidence = "; ".join(
        f"tree {tree['tree']}: {tree['changing_bytes'] >> 20} MiB change, "
        f"link {tree['link_bytes_per_second'] >> 20} MiB/s"
        for tree in report.trees
    )
    if gpu:
        evidence += f"; {report.predicted_parts_text}"
    fix = "raise --max-pause, or use a faster link with --interface"
    return [Finding("pause-too-long", Severity.REFUSAL, what, evidence, fix)]
