"""Estimates what protecting the observed jobs would need, from the memory that their nodes use now.

No job is touched: each node's agent reads /proc/meminfo and asks NVML. Compression and deduplication are not
counted, so the sizes are upper bounds for today's jobs.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence

from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.policy.budgets.storage import PRUNE_DELAY
from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.rules import JobRules, RunningJob, TakeTimes, job_timing, rules_of
from cw_snapshot.coordinator.policy.fleet.view import FleetJob, FleetView
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveCost, needed_grace
from cw_snapshot.coordinator.records.fleet_report import ProtectionNeeds

_UPLOAD_OF_NODE = 1 << 30
"""The bytes a second that one node is assumed to upload."""
_DEFAULT_INTERVAL = 3600.0


def nodes_of(job: FleetJob) -> list[str]:
    return node_lists.parse(job.nodes) if job.nodes else []


def needs_of_observed(
    view: FleetView, memory: Mapping[str, int], document: PolicyDocument
) -> ProtectionNeeds:
    """Return the needs of the observed jobs, by the first observing policy's schedule and retention.

    :param memory: the bytes of host and GPU memory in use, by node. A node's jobs share them by their GPUs.
    """
    observing = (policy for policy in document.policies if policy.unchanged_jobs == "observe")
    rules = rules_of(document)[next(observing, document.policies[0]).name]
    placed = [(job, nodes_of(job)) for job in view.jobs]
    weights = Counter[str]()
    for job, nodes in placed:
        weights.update(dict.fromkeys(nodes, _weight(job, nodes)))

    total = 0.0
    bandwidth = 0.0
    most_on_node = 0.0
    for job, nodes in placed:
        if job.is_observed:
            sizes = [memory.get(node, 0) * _weight(job, nodes) / weights[node] for node in nodes]
            total += sum(sizes)
            bandwidth += sum(sizes) / _interval(rules, len(nodes))
            most_on_node = max([most_on_node, *sizes])
    kept = max(1, rules.retention.keep_last) if rules.retention else 1
    storage = total * kept + bandwidth * (document.free_after + PRUNE_DELAY).total_seconds()
    grace = needed_grace(SaveCost(most_on_node / _UPLOAD_OF_NODE), has_handler=False)
    return ProtectionNeeds(round(total), round(bandwidth), round(storage), math.ceil(grace))


def _weight(job: FleetJob, nodes: Sequence[str]) -> int:
    return max(1, job.gpus // max(1, len(nodes)))


def _interval(rules: JobRules, nodes: int) -> float:
    job = RunningJob("", incarnation=0, begun=0, nodes=max(1, nodes))
    return job_timing(rules, job, TakeTimes()).every or _DEFAULT_INTERVAL
