"""Waits for the nodes that have missed a restore's time limits, but are up.

Those limits stay short, so that a dead node is noticed soon. A late one differs in that its kernel still
accepts connections for its agent.
"""

from __future__ import annotations

import logging

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import slow_nodes
from cw_snapshot.coordinator.cluster.jobs import describe_nodes
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.signals import causing_signal, raise_if_interrupted
from cw_snapshot.coordinator.operations.failures import has_lost_node
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.records.jobs.errors import NodesMayRunJobError
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError

_log = logging.getLogger(__name__)


def await_late_nodes(job: str, error: CwError, targets: Cluster) -> bool:
    """Return True if a restore has failed because one of its nodes was late, and all are ready again."""
    is_target_at_fault = has_lost_node(error)
    if causing_signal(error) or not (is_target_at_fault or isinstance(error, NodesMayRunJobError)):
        return False
    give_up_at = runtime.monotonic() + deadlines.LATE_RESTORE.total_seconds()
    while runtime.monotonic() < give_up_at:
        raise_if_interrupted()
        answers = describe_nodes(job, targets, needed=())
        facts = [answer for answer in answers.values() if not isinstance(answer, CwError)]
        late = slow_nodes(targets, answers)
        if len(facts) + len(late) < len(answers):  # a node is dead, or has no agent
            return False
        if late:
            _log.info("job %s: waiting for %s, which is up but late", job, nodes_text(late))
            is_target_at_fault = True
        elif not any(node.restores for node in facts):  # else one still undoes its part
            return is_target_at_fault
        runtime.sleep(deadlines.RETRY.total_seconds())
    return False
