"""Gets spare nodes for a job in a Slurm allocation: first the allocation's own idle nodes, then further nodes
from its Slurm partition.

If the command is killed, a node that was added by then stays in the allocation as the next spare. A failed
recovery or migration gives added nodes back, unless they are silent or in use.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta

from cw_snapshot.coordinator.host import slurm_allocation
from cw_snapshot.coordinator.host.trusted_paths import warn_once
from cw_snapshot.coordinator.records.owners import of_uid, owner_of
from cw_snapshot.coordinator.schedulers import slurm_client as client
from cw_snapshot.coordinator.schedulers.plain import PlainScheduler, unfit_reason
from cw_snapshot.coordinator.schedulers.scheduler import NodeState, NoSparesError, Scheduler
from cw_snapshot.coordinator.schedulers.slurm_output import SlurmJob, SlurmNode
from cw_snapshot.errors import CwError, ExitCode


class AllocationUnusableError(CwError):
    """Job {job} can't use Slurm job {number!r}: {why}.

    Fix: requeue the batch job or submit it again, and it resumes from its newest snapshot. {otherwise}
    """

    code = "allocation-unusable"
    exit_code = ExitCode.REFUSED


class AllocationNotOwnedError(CwError):
    """Job {job} belongs to {owner}, but Slurm job {number} belongs to {other}. So cw-snapshot does not change
    that allocation.

    Fix: run the job as the user who submitted the Slurm job. {otherwise}
    """

    code = "allocation-not-owned"
    exit_code = ExitCode.NOT_PERMITTED


class SlurmScheduler(Scheduler):
    """Gets spare nodes from Slurm, and drains and releases the nodes that a job has left.

    :param plain: the cluster file's node states and list of spares, which apply here too.
    :param limit: how long a request may wait in Slurm's queue.
    """

    def __init__(self, plain: PlainScheduler, limit: timedelta) -> None:
        self._plain = plain
        self._job = plain.job
        self._limit = limit
        self._number = self._job.labels[slurm_allocation.JOB_LABEL]
        self._added: list[str] = []
        self._verified = False
        """Whether the Slurm allocation named in the job's record has been seen to include one of the job's
        nodes, which shows that the job really runs in it. This is remembered because a recovery may later
        take all those nodes out of the allocation.
        """

    def states(self, nodes: Sequence[str]) -> dict[str, NodeState]:
        states = self._plain.states(nodes)
        try:
            slurm_nodes = client.nodes()
        except client.SlurmRefusedError as error:
            # If a node of the job is marked as off, its recovery can go on: that proof does not depend on
            # Slurm.
            if not any(state.off for node, state in states.items() if node in self._job.nodes):
                raise
            warn_once(" ".join([error.message, *error.evidence]))
            return states
        for node, state in states.items():
            slurm_node = slurm_nodes.get(node)
            if slurm_node and slurm_node.out_of_service:
                states[node] = replace(
                    state, draining=True, reason=state.reason or slurm_node.reason or slurm_node.state
                )
        return states

    def spares(self, count: int, *, idle: Sequence[str], plan_only: bool = False) -> list[str]:
        others = [node for node in idle if node not in self._job.nodes]
        return self._acquire(count, others, self._plain.members.pool(), plan_only=plan_only)

    def claim(self, nodes: Sequence[str]) -> None:
        named = list(dict.fromkeys(nodes))
        self._acquire(len(named), offered=named, pool=None, plan_only=False)

    def release(self, nodes: Sequence[str]) -> None:
        added = [node for node in nodes if node in self._added]
        if added:
            allocation, _ = self._verify_allocation()
            client.shrink(allocation, added)

    def leave(self, node: str, reason: str | None) -> None:
        allocation, allocated_nodes = self._verify_allocation()
        if node not in allocated_nodes:  # Slurm has dropped it
            return
        slurm_node = client.nodes().get(node)
        mark = self._plain.states([node])[node]
        is_out_of_service = slurm_node is not None and slurm_node.out_of_service
        is_marked = mark.off or mark.draining
        drain_reason = reason
        if reason is None and is_marked:
            drain_reason = mark.reason  # or Slurm would give it to the next job
        if drain_reason is not None and not is_out_of_service:  # an administrator's reason stays
            client.drain(node, drain_reason)

        if mark.off:  # Slurm drops a dead node by itself
            return
        if node == allocation.batch_host:  # the job's batch script runs there
            return
        # A healthy node that was swapped for the allocation's own spare stays, as the next spare.
        is_unhealthy = is_out_of_service or drain_reason is not None
        has_expanded = bool(self._added)
        if has_expanded or is_unhealthy:
            client.shrink(allocation, [node])

    def _verify_allocation(self) -> tuple[SlurmJob, list[str]]:
        """Return the job's Slurm allocation and its nodes. The recorded Slurm job id comes from a user's
        environment, so check that the allocation runs, has the same owner, and has held a node of the job.
        """
        if not re.fullmatch(r"[0-9]{1,10}(_[0-9]{1,10})?", self._number):
            raise self._unusable("that is not a job number")
        allocation = client.job(f"--jobs={self._number}")
        slurm_owner = of_uid(allocation.uid)
        owner = owner_of(self._job)
        if slurm_owner != owner:
            raise AllocationNotOwnedError(
                job=self._job.id,
                owner=owner,
                number=self._number,
                other=slurm_owner,
                otherwise=client.WITHOUT_SLURM,
            )
        if allocation.state != "RUNNING":
            raise self._unusable(f"it is {allocation.state}")
        allocated_nodes = client.nodes_of(allocation)
        holds_job = self._verified or bool(set(allocated_nodes) & set(self._job.nodes))
        if not holds_job:
            raise self._unusable(f"it has {allocation.hostlist}, which includes none of the job's nodes")
        self._verified = True
        return allocation, allocated_nodes

    def _unusable(self, why: str) -> AllocationUnusableError:
        return AllocationUnusableError(
            job=self._job.id, number=self._number, why=why, otherwise=client.WITHOUT_SLURM
        )

    def _acquire(
        self, count: int, offered: Sequence[str], pool: Sequence[str] | None, *, plan_only: bool
    ) -> list[str]:
        """Return `count` of the offered nodes. Expand the allocation if it has too few of them."""
        allocation, allocated_nodes = self._verify_allocation()
        slurm_nodes = client.nodes()
        if allocation.batch_host and self._plain.members.marks.state(allocation.batch_host).off:
            raise self._unusable(f"its batch script has died with {allocation.batch_host}")

        flaws = {}
        for node, state in self._plain.states(offered).items():
            # A node of the job's own allocation need not be on the cluster's list of spares.
            node_pool = None if node in allocated_nodes else pool
            slurm_flaw = _unfit_in_slurm(slurm_nodes.get(node), allocation.partition)
            flaws[node] = slurm_flaw or unfit_reason(node, state, node_pool)
        fit = [node for node in offered if not flaws[node]]
        fit_allocated = [node for node in fit if node in allocated_nodes][:count]
        fit_unallocated = [node for node in fit if node not in allocated_nodes]

        if len(fit_allocated) < count:  # also for a plan, and before anybody frees a node in vain
            client.check_expansion(allocation)
        if len(fit) < count:
            raise NoSparesError.of(self._job.id, count, len(fit), flaws)
        if plan_only or len(fit_allocated) == count:
            soonest_first = sorted(
                fit_unallocated, key=lambda node: slurm_nodes[node].readiness(allocation.partition)
            )
            return [*fit_allocated, *soonest_first][:count]

        excluded = sorted(slurm_nodes.keys() - fit_unallocated)
        try:
            added = client.expand(allocation, count - len(fit_allocated), excluded, self._limit)
        except client.SlurmRefusedError as error:
            error.evidence += [f"{node}: {slurm_nodes[node].state}" for node in fit_unallocated[:10]]
            raise
        self._added += added
        return fit_allocated + added


def _unfit_in_slurm(slurm_node: SlurmNode | None, partition: str) -> str:
    """Return why Slurm can't give a node to a job of this partition, or "" if it can."""
    if slurm_node is None or partition not in slurm_node.tiers:
        return f"not in partition {partition}, and Slurm expands a job only within its partition"
    if slurm_node.out_of_service or slurm_node.has("not_responding"):
        return f"{slurm_node.state} in Slurm ({slurm_node.reason or 'no reason given'})"
    return ""
