"""What a GPU tree's NCCL needs of a node's NICs and NVLinks, as preflight finds it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.gpu import inventory as gpu_inventory
from cw_snapshot.snapshot.gpu import kept_layout, rdma
from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from cw_snapshot.snapshot.gpu.nccl import plugin_control
from cw_snapshot.snapshot.gpu.nccl.control import NcclRanks, can_keep
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.preflight.gpu import nccl_findings
from cw_snapshot.snapshot.tree_metadata import KeptLayout, MetadataParts, RailRequirement


@dataclass(frozen=True, slots=True)
class NetworkNeeds:
    rdma_devices: Sequence[str] = ()
    """The RDMA devices that the job had open before its communicators were destroyed."""
    rails: Sequence[RailRequirement] = ()
    layout: KeptLayout = field(default_factory=kept_layout.empty)
    """What the communicators need if they are kept. Whether they are is decided only in the pause."""
    may_keep: bool = False
    """Whether all ranks of this tree could keep their communicators."""
    nvlink_domain: str = ""
    """The node's domain of multi-node NVLink, if the tree's NCCL uses it."""
    pci_addresses: Mapping[str, str] | None = None
    """The GPUs' PCI addresses by UUID, as far as they are known; None unless the tree has communicators."""

    def metadata(self, job_gpus: Sequence[str]) -> MetadataParts:
        """Return the fields of the tree's metadata, for a job whose GPUs have these UUIDs."""
        metadata: MetadataParts = {"job_gpus": list(job_gpus)}
        if self.nvlink_domain:
            metadata["nvlink_domain"] = self.nvlink_domain
        if self.pci_addresses is not None:
            metadata["pci_addresses"] = [self.pci_addresses.get(uuid, "") for uuid in job_gpus]
        if self.rdma_devices:
            metadata["rdma_devices"] = list(self.rdma_devices)
        if self.rails:
            metadata["rdma_rails"] = list(self.rails)
        return metadata


def rail_requirements(pids: Sequence[int], root: Root) -> list[RailRequirement]:
    """Return the distinct requirements of those processes that use our net plugin over RDMA."""
    answers = [plugin_control.rdma_rails(pid) for pid in pids]
    rails_in_use = [answer for answer in answers if answer]
    ports = rdma.ports(root) if rails_in_use else None
    requirements = []
    for rails, hca in rails_in_use:
        requirement = rdma.rail_requirement(rails, hca, ports or ())
        if requirement not in requirements:
            requirements.append(requirement)
    return requirements


def with_communicators(
    needs: NetworkNeeds, pids: Sequence[int], gpus: Sequence[GpuDevice], root: Root
) -> tuple[NetworkNeeds, list[Finding]]:
    """Ask the ranks among `pids` about their communicators. Return the completed needs, and warnings."""
    statuses = NcclRanks(pids).send("status")
    findings: list[Finding] = []
    # Only a rank that was started with `--keep-communicators` reports `keep`.
    if any("keep" in status for status in statuses):
        # Record the layout now: the job is already paused when the coordinator decides whether to keep.
        layout = kept_layout.describe(statuses, gpus, root, uses_rdma=bool(needs.rails))
        needs = replace(needs, layout=layout, may_keep=all(map(can_keep, statuses)))
        if needs.may_keep:
            findings += kept_layout.check_recorded(layout, gpus)
    if any(status.get("fabric") for status in statuses):
        needs = replace(needs, nvlink_domain=gpu_inventory.nvlink_domain())
        findings.append(nccl_findings.multi_node_nvlink(needs.nvlink_domain))
    if any(status["comms"] for status in statuses):
        needs = replace(needs, pci_addresses=gpu_inventory.pci_addresses())
    return needs, findings
