"""What `cluster drain` needs to empty nodes. It moves no job itself: the policy runner does."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from cw_snapshot._text import first_names
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.jobs import describe_nodes
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.coordinator.schedulers.membership import Membership
from cw_snapshot.coordinator.schedulers.slurm_client import SlurmRefusedError
from cw_snapshot.errors import CwError

_POLL_SECONDS = 3.0
_NAMED_JOBS = 8


def uses_slurm_plugin(membership: Membership) -> bool:
    fleet = SlurmDocuments(membership.store).fleet() if membership.shared else None
    return bool(fleet and fleet.rules)


def wait_until_empty(
    cluster: Cluster, nodes: Sequence[str], report: Callable[[str], None], *, asks_slurm: bool
) -> None:
    """Return once no job runs on the nodes. Each change of what is waited for is reported."""
    reported = ""
    while awaited := _awaited(cluster, nodes, asks_slurm=asks_slurm):
        if awaited != reported:
            report(f"waiting for {awaited}")
        reported = awaited
        runtime.sleep(_POLL_SECONDS)


def _awaited(cluster: Cluster, nodes: Sequence[str], *, asks_slurm: bool) -> str:
    """Return what keeps the nodes from counting as empty; "" if nothing does."""
    advice = "no unprotected job is moved, and `cw-snapshot cluster status` says why another stays"
    try:
        queue = slurm_queue.active_jobs(f"--nodelist={compress(nodes)}") if asks_slurm else []
    except SlurmRefusedError as error:
        return f"an answer: {error.message}"
    if queue:
        return f"Slurm job {first_names([job.name for job in queue], _NAMED_JOBS)}; {advice}"
    answers = describe_nodes("", cluster.only(nodes), ())
    jobs = {
        job for answer in answers.values() if not isinstance(answer, CwError) for job in answer.running_jobs
    }
    if jobs:
        return f"job {first_names(sorted(jobs), _NAMED_JOBS)}; {advice}"
    silent = [node for node, answer in answers.items() if isinstance(answer, CwError)]
    # Slurm has spoken for those nodes.
    return f"the agent of {compress(silent)}" if silent and not asks_slurm else ""
