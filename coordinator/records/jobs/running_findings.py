"""The findings of the checks of a running tree (docs/internals/hazards.md): keeping them beside its exit
status, and sending them to other machines.

A running tree is checked repeatedly for what would make a take fail. `findings.json` has the findings to show
to users (`shown`) and those of the last check (`last`). `agent-findings.json` has what the agent has noticed
outside those checks. The findings from the job's start (`at_start`) are in the job's record instead.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.directory import StateDamagedError, read_json, write_json
from cw_snapshot.coordinator.records.jobs import lost_work
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobView
from cw_snapshot.coordinator.records.jobs.start_findings import from_record
from cw_snapshot.snapshot.findings import Finding, merge_similar
from cw_snapshot.snapshot.preflight.running import CheckHistory

if TYPE_CHECKING:
    from cw_snapshot.snapshot.findings import FindingJson

_FILE = "findings.json"
_AGENTS_FILE = "agent-findings.json"
_DAMAGE_ERRORS = (StateDamagedError, AttributeError, KeyError, TypeError, ValueError)


def read_history(record: JobRecord) -> CheckHistory:
    """Return what the checks of a tree have found. A damaged file counts as none: it must not hide the job,
    and the next checks replace it.
    """
    with dropping(*_DAMAGE_ERRORS):
        document = read_json(Path(record.status).with_name(_FILE))
        if document:
            return CheckHistory(tuple(from_record(document["shown"])), tuple(from_record(document["last"])))
    return CheckHistory()


def write_history(record: JobRecord, history: CheckHistory) -> None:
    """Keep what the checks of a tree have found. It is not synced: a crash of the node ends the tree."""
    document = {"version": 1, "shown": to_json(history.shown), "last": to_json(history.last)}
    write_json(Path(record.status).with_name(_FILE), document, durable=False)


def add(record: JobRecord, finding: Finding) -> None:
    """Keep a finding that the agent has made, and that no check of the tree would repeat."""
    findings = [*(other for other in _agent_findings(record) if other != finding), finding]
    write_json(Path(record.status).with_name(_AGENTS_FILE), to_json(findings), durable=False)


def _agent_findings(record: JobRecord) -> list[Finding]:
    with dropping(*_DAMAGE_ERRORS):
        return from_record(read_json(Path(record.status).with_name(_AGENTS_FILE)) or ())
    return []


def of_tree(record: JobRecord) -> list[Finding]:
    """Return the findings to show for a running tree of this node."""
    return [*read_history(record).shown, *_agent_findings(record)]


def of_view(view: JobView) -> list[Finding]:
    """Return the findings to show for a tree of this node, which may have ended."""
    return of_tree(view.record) if view.runs else lost_work.findings(view)


def to_json(findings: Iterable[Finding]) -> list[FindingJson]:
    return [finding.to_json() for finding in findings]


def to_wire(view: JobView) -> str:
    """Return the findings of a tree for the field `findings` of its agent's `JobFacts`."""
    findings = of_view(view)
    return json.dumps(to_json(findings)) if findings else ""


def of_nodes(nodes: Sequence[str], answers: Mapping[int, str]) -> list[Finding]:
    """Return the findings of all trees of a job, most severe first. Similar findings are merged.

    :param nodes: the node of each tree.
    :param answers: what :func:`to_wire` has returned for each tree whose node answers.
    """
    findings: list[Finding] = []
    for tree, text in sorted(answers.items()):
        with dropping(*_DAMAGE_ERRORS):
            findings += from_record(json.loads(text or "[]"), nodes[tree])
    return sorted(merge_similar(findings), key=lambda finding: -finding.severity)


def since_start(findings: Iterable[Finding], at_start: Iterable[FindingJson]) -> list[Finding]:
    """Return the findings without those that the job's start has already made, to show each only once."""
    already_shown = {(document.get("code"), document.get("what")) for document in at_start}
    return [finding for finding in findings if (finding.code, finding.what) not in already_shown]


def refusal_codes(findings: Iterable[Finding], at_start: Iterable[FindingJson]) -> tuple[str, ...]:
    """Return the codes of all findings that would refuse a take of the job. A damaged record raises nothing:
    the policy runner must still try to take its job.
    """
    documents = [*to_json(findings), *(document for document in at_start if isinstance(document, Mapping))]
    codes = {str(document.get("code")) for document in documents if document.get("severity") == "refusal"}
    return tuple(sorted(filter(str.isascii, codes)))
