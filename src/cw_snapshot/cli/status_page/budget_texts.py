"""The sentences of `cluster status` and of the status page about the budgets and about observing mode."""

from __future__ import annotations

from collections.abc import Iterator

from cw_snapshot._text import count_text, first_names
from cw_snapshot.cli.base.tables import size_text
from cw_snapshot.cli.status_page.texts import utc_text
from cw_snapshot.coordinator.policy.fleet.reasons import UNKNOWN_TEXTS
from cw_snapshot.coordinator.policy.fleet.view import FleetView, gpus_of
from cw_snapshot.coordinator.records.fleet_report import FleetReport
from cw_snapshot.storage.catalog.owners import owner_text

_NAMED_OWNERS = 5


def budget_lines(report: FleetReport) -> Iterator[str]:
    if report.bandwidth:
        needed = size_text(report.needed_bandwidth)
        budget = size_text(report.bandwidth)
        yield f"Bandwidth: the jobs' intervals need {needed}/s, of a budget of {budget}/s"
    storage = report.storage
    if storage:
        sizes = [f"{owner_text(owner)} {size_text(size)}" for owner, size in storage.owners.items()]
        owners = f"; by owner: {', '.join(sizes[:_NAMED_OWNERS])}" if sizes else ""
        used = f"{size_text(storage.stored)} of a budget of {size_text(storage.budget)}"
        yield f"Storage: {used}, at {utc_text(storage.at)} UTC{owners}"


def budget_warnings(report: FleetReport) -> Iterator[str]:
    if report.policy_error:
        yield (
            f"{report.policy_error.rstrip('.')}. The previous policies still apply, but a policy runner that "
            "restarts will fail. Fix: correct the policy file"
        )
    if report.lacks_bandwidth:
        yield (
            f"snapshots will be late: the jobs' intervals need {size_text(report.needed_bandwidth)}/s. Fix: "
            "raise `bandwidth` in the policy file, or lengthen the intervals"
        )
    if report.storage and report.storage.refused:
        owners = first_names([owner_text(owner) for owner in report.storage.refused], _NAMED_OWNERS)
        yield (
            f"the repository is near or over its budget, so the regular takes of {owners} are refused. "
            "Fix: raise `storage_budget` in the policy file, or delete or unpin snapshots"
        )


def observing_lines(fleet: FleetView | None, report: FleetReport) -> Iterator[str]:
    """Yield what protection would achieve and need, if any job is only observed."""
    if fleet is None or not fleet.observed:
        return
    covered = [*fleet.protected, *fleet.observed]
    text = f"Observing: {len(covered):,} of {len(fleet.jobs):,} running jobs would be protected"
    if gpus_of(fleet.jobs):
        text += f", with {gpus_of(covered):,} of {gpus_of(fleet.jobs):,} GPUs if the policy has `gpu: true`"
    yield text
    for fact, what in UNKNOWN_TEXTS.items():
        count = sum(fact in job.unknown for job in fleet.observed)
        if count:
            yield f"Not known for {count_text(count, 'observed job')}: {what}"
    needs = report.needs
    if needs:
        yield (
            f"The observed jobs hold up to {size_text(needs.memory)}. Without compression, they would need "
            f"{size_text(needs.storage)} of storage, {size_text(needs.bandwidth)}/s of bandwidth, and a "
            f"grace time of {needs.grace_seconds} s"
        )
    counted = report.interruptions
    if counted:
        yield (
            f"Since {utc_text(counted.since)} UTC, preemptions and failures have interrupted "
            f"{count_text(counted.jobs, 'observed job')}, "
            f"after {counted.gpu_seconds / 3600:,.1f} GPU-hours of work"
        )
