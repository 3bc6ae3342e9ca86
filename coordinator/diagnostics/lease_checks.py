"""`doctor`'s check of the running jobs' leases, and its repair of witnesses that have missed one.

A job with a lease may run only while a majority of its witnesses, which are agents, renew that lease.
"""

from __future__ import annotations

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.connections.reachability import without_asking
from cw_snapshot.coordinator.cluster.leases import send_missed_lease
from cw_snapshot.coordinator.diagnostics.witness_health import WitnessHealth, check_witnesses, endangered_jobs
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding, Severity

_CODE = "witnesses"


def check_leases(jobs: list[ClusterJob], cluster: Cluster, *, fix: bool) -> list[Finding]:
    """Return a finding for each group of jobs that one more dead witness would end.

    :param fix: first send each lease to the witnesses that lack it.
    """
    healths = check_witnesses(jobs, cluster)
    findings = _send_missed_leases(jobs, cluster, healths) if fix else []
    for health, names in endangered_jobs(healths).items():
        findings.append(Finding(_CODE, Severity.WARNING, health.danger(names), fix=health.fix))
    if healths and not findings:
        what = f"the leases of {len(healths)} job(s) would survive the death of a witness"
        findings.append(Finding(_CODE, Severity.OK, what))
    return findings


def _send_missed_leases(
    jobs: list[ClusterJob], cluster: Cluster, healths: dict[str, WitnessHealth]
) -> list[Finding]:
    """Send each lease to the witnesses that lack it, update `healths`, and return what was repaired."""
    findings = []
    for job in jobs:
        health = healths.get(job.id)
        if health is None or not health.without_lease:
            continue
        awake = without_asking(cluster, dict.fromkeys(health.silent, "it has just been silent"))
        with dropping(CwError):  # the caller's finding names the witnesses that still lack the lease
            admitted = send_missed_lease(job, awake)
            if admitted:
                what = f"sent the lease of job {job.id} to {', '.join(admitted)}"
                findings.append(Finding(_CODE, Severity.OK, what))
                still_without = tuple(node for node in health.without_lease if node not in admitted)
                healths[job.id] = WitnessHealth(
                    health.witnesses, health.silent, still_without, health.not_reached
                )
    return findings
