"""Compares what `ps`, `cluster status`, the metrics and the webhook say with the truth."""

from __future__ import annotations

import json

from cw_snapshot.coordinator.protocol.lease_rules import majority
from tests.support.simulation.cluster import SimulatedCluster, document_of
from tests.support.simulation.job import JOB, job
from tests.support.simulation.scheduler import scheduler

_STATE_FIELDS = ("should_run", "exit_code", "stop_asked", "stopping", "leaving", "awaits_lease", "lease")
_OUTAGE_EVENTS = ("lost", "healed", "resolved")


def metric(cluster: SimulatedCluster, name: str) -> list[tuple[dict[str, str], float]]:
    """Return the labels and values of the job's series of a metric, from all runners."""
    series = []
    for runner in filter(None, map(cluster.daemon, cluster.heads)):
        families = []
        compute = runner.private.get("metrics", list)
        scheduler.start_thread(lambda compute=compute, to=families: to.extend(compute()), runner).join()
        samples = (sample for family in families for sample in family.samples)
        series += [
            (sample.labels, sample.value) for sample in samples if sample.name == f"cw_snapshot_{name}"
        ]
    return [(labels, value) for labels, value in series if JOB in labels.values()]


def _values(cluster: SimulatedCluster, name: str) -> list[float]:
    return [value for _, value in metric(cluster, name)]


def true_witness_margin() -> int | None:
    """Return how many more witnesses the running job could lose; None if it has no lease."""
    margins = []
    for tree in job.living():
        if tree.guard:
            recently = scheduler.now - tree.machine.booted - tree.guard.lease.term / 2
            renewing = sum(sent > recently for sent in tree.guard.granted.values())
            margins.append(renewing - majority(tree.guard.lease.witnesses))
    return min(margins, default=None)


def untruth_about_running_job(cluster: SimulatedCluster) -> str:
    """Return what a view says wrongly about a job that runs on all its nodes, or ""."""
    if cluster.setup.recovers and _values(cluster, "lost_nodes") != [0]:
        return f"the metric lost_nodes is {_values(cluster, 'lost_nodes')}"
    margin = true_witness_margin() if cluster.setup.recovers else None
    if margin is not None and _values(cluster, "witness_margin") != [margin]:
        return f"the metric witness_margin is {_values(cluster, 'witness_margin')}, and the truth {margin}"
    for labels, value in metric(cluster, "cannot_heal"):
        # These two are true of a job that runs, if deaths have used up its spares or witnesses.
        if value and labels["code"] not in ("no-spares", "no-majority"):
            return f"the metric cannot_heal is set: {labels}"
    outages = [event["event"] for event in cluster.events if event["event"] in _OUTAGE_EVENTS]
    if outages[-1:] == ["lost"]:
        return "the webhook has got `lost`, and no event that ends it"
    listed = _listed_job(cluster)
    if (listed.get("state"), listed.get("nodes")) != ("running", job.running_nodes()):
        return f"`ps` says {listed.get('state')} on {listed.get('nodes')}"
    if _outages(cluster):
        return f"`cluster status` says that it is down: {_outages(cluster)}"
    return ""


def untruth_about_waiting_job(cluster: SimulatedCluster) -> str:
    """Return what a view says wrongly about a job that is down and needs a person, or ""."""
    if not any(_values(cluster, "lost_nodes")):
        return "the metric lost_nodes is not raised"
    if not any(_values(cluster, "cannot_heal")):
        return "the metric cannot_heal is not raised"
    if not any(event["event"] == "error" for event in cluster.events):
        return "the webhook has got no alert"
    if _listed_job(cluster).get("state") in ("running", "ended"):
        return f"`ps` says {_listed_job(cluster)['state']}"
    if not _outages(cluster):
        return "`cluster status` does not say that it is down"
    return ""


def note_all(cluster: SimulatedCluster) -> None:
    """Write down in one line what the views say of the job."""
    facts = []
    for name in (
        "lost_nodes",
        "cannot_heal",
        "witness_margin",
        "recoveries_total",
        "moves_total",
        "recovery_outage_seconds",
        "recovery_redone_seconds",
    ):
        for labels, value in metric(cluster, name):
            label = labels.get("code") or labels.get("result")
            if value:
                facts.append(f"{name}{f'[{label}]' if label else ''}={value:g}")
    listed = _listed_job(cluster)
    facts.append(f"ps: {listed.get('state')} on {','.join(listed.get('nodes', ()))}")
    facts += [f"warning {finding['code']}" for finding in listed.get("start_findings", ())]
    status = _ask(cluster, "cluster", "status")
    facts += ["status: down" for _ in status["down"]]
    facts += [f"{node.name} is drained" for node in cluster.nodes if cluster.drain_mark(node).exists()]
    if cluster.record_file().exists():
        record = json.loads(cluster.record_file().read_text())
        facts += [f"record: {name}={record[name]}" for name in _STATE_FIELDS if record.get(name)]
    scheduler.note("; ".join(facts), "views")


def _ask(cluster: SimulatedCluster, *words: str) -> dict:
    command = cluster.start_command(cluster.heads[0], [*words, "--json"])
    scheduler.wait_for_exit(command)
    return document_of(command)


def _listed_job(cluster: SimulatedCluster) -> dict:
    return next(iter(_ask(cluster, "ps", "--all").get("cluster_jobs", ())), {})


def _outages(cluster: SimulatedCluster) -> list[dict]:
    return _ask(cluster, "cluster", "status")["down"]
