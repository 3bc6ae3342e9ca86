"""The check at a job's start that no other Slurm job shares its nodes.

The ranks of a job on several nodes are started by the agents, outside Slurm's cgroups, so nothing would keep
them from using other Slurm jobs' CPUs, memory and GPUs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from cw_snapshot._text import first_names
from cw_snapshot.coordinator.schedulers import slurm_client as client
from cw_snapshot.snapshot.findings import Finding, Severity

_WHAT = (
    "its ranks run outside Slurm's cgroups with this step's variables, so they may use the CPUs, memory and "
    "GPUs of other Slurm jobs"
)
_FIX = "submit it with --exclusive, and pass only nodes of the allocation to --nodes"
_NAMED = 5


def findings(number: str, nodes: Sequence[str]) -> list[Finding]:
    """Return a warning unless the Slurm job `number` has exclusive use of these nodes."""
    try:
        evidence = "; ".join(_gaps(number, nodes))
        fix = _FIX
    except client.SlurmRefusedError as error:
        evidence = " ".join([error.message, *error.evidence])
        fix = "make squeue work here; or, if the job has whole nodes, set CW_SNAPSHOT_ASK_SLURM=no"
    return [Finding("slurm-shared-nodes", Severity.WARNING, _WHAT, evidence, fix)] if evidence else []


def _gaps(number: str, nodes: Sequence[str]) -> Iterator[str]:
    allocation = client.job(f"--jobs={number}")
    outside = sorted(set(nodes) - set(client.nodes_of(allocation)))
    if outside:
        yield f"Slurm job {number} does not have {first_names(outside, _NAMED)}"
    if allocation.exclusive:
        return
    total = client.cpus_of(allocation)
    if allocation.cpus < total:
        yield f"Slurm job {number} has {allocation.cpus} of the {total} CPUs of its nodes"
