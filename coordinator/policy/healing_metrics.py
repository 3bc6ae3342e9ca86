"""The metrics of jobs whose policy heals. Unlike the others, they stay while a job is down."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from prometheus_client.core import Metric

from cw_snapshot.coordinator.policy.healing.decisions import migrations_left
from cw_snapshot.coordinator.policy.healing.supervisor import JobSupervisor

_HEALING_HELP = {
    "recoveries_total": "Tries to recover from a node loss.",
    "lost_nodes": "Nodes that the job has lost and not yet replaced.",
    "recovery_tries_left": "Tries before the runner gives up.",
    "recovery_outage_seconds": "From the death to the first step, in the last recovery.",
    "recovery_redone_seconds": "Work that the last recovery rolled back.",
    "moves_total": "Attempts to leave sick nodes.",
    "moves_left": "Migration attempts that remain in this hour.",
    "sick_node": "1 for each sign that a node of the job shows.",
    "straggler": "1, with the rank, node or link that all others wait for; or kind none or unknown.",
}


def healing_families(cases: Iterable[JobSupervisor]) -> Iterator[Metric]:
    found: dict[str, Metric] = {}
    for case in cases:
        if not (case.whole or case.symptoms) and case.chart.watched is None:
            continue  # it has ended
        for name, labels, value in _healing_samples(case):
            family = name.removesuffix("_total")
            if name not in found:
                found[name] = Metric(
                    f"cw_snapshot_{family}", _HEALING_HELP[name], "gauge" if family == name else "counter"
                )
            known = {"job_id": case.job, "policy": case.rules.policy}
            found[name].add_sample(f"cw_snapshot_{name}", known | labels, value)
    yield from found.values()


def _healing_samples(case: JobSupervisor) -> Iterator[tuple[str, dict[str, str], float]]:
    chart, rules = case.chart, case.rules
    if rules.recover:
        for result in ("ok", "failed"):
            yield "recoveries_total", {"result": result}, chart.counts.get(f"recover:{result}", 0)
        yield "lost_nodes", {}, len(case.lost)
        yield "recovery_tries_left", {}, max(0, rules.recover.tries - chart.tries)
        yield "recovery_outage_seconds", {}, chart.outage_seconds
        yield "recovery_redone_seconds", {}, chart.redone_seconds
    if rules.migrate:
        for result in ("moved", "restarted", "failed"):
            yield "moves_total", {"result": result}, chart.counts.get(f"migrate:{result}", 0)
        yield "moves_left", {}, migrations_left(chart, rules.migrate, case.ticks)
    for node, sign, fatal in sorted({(s.node, s.sign, s.fatal) for s in case.symptoms}):
        yield "sick_node", {"node": node, "sign": sign, "fatal": str(fatal).lower()}, 1
    if slow := case.straggler:
        named = {"kind": slow.kind, "node": slow.node, "rank": slow.rank, "link": slow.link}
        yield "straggler", {label: "" if value is None else str(value) for label, value in named.items()}, 1
