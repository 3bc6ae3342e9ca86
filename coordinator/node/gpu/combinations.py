"""Warn of options that a user has asked for, and that have no test together or may not fit. Pure.

`--gpu` itself chooses no such combination. docs/reference/gpu.md lists them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.protocol.messages.mirror import AUTO_BUDGET, mirror_budget
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu.nccl.control import GRAPHS, can_keep, nccl_versions
from cw_snapshot.snapshot.gpu.nccl.status import NcclStatus

_KEPT_IN_TESTS = frozenset({"2.29.7"})
"""The versions of NCCL whose communicators our tests keep."""


@dataclass(frozen=True, slots=True)
class GpuTreeFacts:
    """What preflight knows of a running tree."""

    labels: Mapping[str, str]
    ranks: Sequence[NcclStatus] = ()
    uses_rdma: bool = False
    in_container: bool = False
    gpu_bytes: int = 0
    host_bytes: int = 0


def _untested(combination: str, fix: str) -> Finding:
    what = "the job's options have not been tested with what it uses"
    return Finding("gpu-untested", Severity.WARNING, what, combination, fix)


def _untested_with_same_step(tree: GpuTreeFacts) -> list[str]:
    sizes = {comm["size"] for rank in tree.ranks for comm in rank["comms"]}
    uses = {
        "NCCL calls in CUDA graphs": any(GRAPHS in rank["refusals"] for rank in tree.ranks),
        "RDMA": tree.uses_rdma,
        "groups of some ranks, as in tensor parallelism": len(sizes - {1}) > 1,
        "GPUs in containers": tree.in_container and bool(tree.ranks),
    }
    return [name for name, is_used in uses.items() if is_used]


def findings(tree: GpuTreeFacts) -> Iterator[Finding]:
    checked = choice.checked_abilities(tree.labels).get(choice.GpuAbility.KEEP, ())
    kept_versions = nccl_versions(filter(can_keep, tree.ranks))
    for version in sorted(kept_versions - {*_KEPT_IN_TESTS, *checked}):
        fix = "run `gpu-check` with the job's --python, store its verdict, and leave the choice to `--gpu`"
        yield _untested(f"kept communicators with NCCL {version}", fix)
    mirror_bytes = mirror_budget(tree.labels)
    if wants_same_step(tree.labels):
        for feature in _untested_with_same_step(tree):
            option = "--mirror" if mirror_bytes else "--same-step"
            yield _untested(f"{option} with {feature}", "try a recovery on a job that you can afford to lose")
    # The check of free memory counts only what the mirror has taken so far.
    has_fixed_budget = 0 < mirror_bytes < AUTO_BUDGET
    exceeds_host_memory = tree.gpu_bytes and mirror_bytes + tree.gpu_bytes > tree.host_bytes
    if has_fixed_budget and exceeds_host_memory:
        yield Finding(
            "gpu-mirror-memory",
            Severity.WARNING,
            "the mirror and a take's copy of GPU memory may not both fit into host memory",
            f"the mirror may use {mirror_bytes >> 20} MiB, a take needs {tree.gpu_bytes >> 20} MiB, "
            f"and the node has {tree.host_bytes >> 20} MiB",
            "start the job on more nodes, or without --mirror",
        )
