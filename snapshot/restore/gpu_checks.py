"""Checks that this node has the GPUs, driver and RDMA devices that a tree needs. Start at :func:`check_gpus`.

`pairs` maps the UUID of each GPU of the take to that of its replacement, and is empty for the same GPUs.
tree_metadata.py explains the fields of the metadata.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping, Sequence

from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu import access as gpu_access
from cw_snapshot.snapshot.gpu import inventory as gpu_inventory
from cw_snapshot.snapshot.gpu import job_memory, kept_layout, rdma
from cw_snapshot.snapshot.gpu.backend import (
    DriverFeature,
)
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from cw_snapshot.snapshot.gpu.pairing import BUSY, SavedGpu, name_unhealthy, pair_gpus
from cw_snapshot.snapshot.kernel.access import roots
from cw_snapshot.snapshot.restore.errors import RestoreRefusedError
from cw_snapshot.snapshot.tree_metadata import MetadataParts, RailRequirement

_POLL_SECONDS = 0.5


class GpusDifferError(RestoreRefusedError):
    """The job can't run on the GPUs of this machine; nothing was started.

    Fix: choose a node where the job gets as many healthy GPUs as it had, of the same model and with enough
    free memory.
    """

    code = "gpus-differ"


class RdmaDevicesDifferError(RestoreRefusedError):
    """This node lacks RDMA devices with the names that the job used. NCCL would look for the devices by these
    names; nothing was started.

    Fix: choose a node where the job gets devices of these names. If each pod gets different devices, as with
    SR-IOV, share the node's devices among its pods instead. For future jobs, you can use cw-snapshot's net
    plugin over RDMA (docs/guides/rdma.md), which accepts other device names.
    """

    code = "rdma-devices-differ"


class RdmaPortsMissingError(RestoreRefusedError):
    """On this node the job's net plugin would find too few RDMA ports, or no port whose link is up; nothing
    was started.

    Fix: choose a node where the job gets as many RDMA ports as it had. The ports must have the same link
    layer (InfiniBand or Ethernet) as before, and their names must match the job's NCCL_IB_HCA. `rdma link`
    lists a node's ports.
    """

    code = "rdma-ports-missing"


class KeptLayoutDiffersError(RestoreRefusedError):
    """The job keeps its NCCL communicators, which need GPUs and NICs that are laid out as on its old node.
    This node's differ; nothing was started.

    Fix: choose a node of the same kind, and give the job the GPUs in the same places. `nvidia-smi topo -m`
    shows a node's layout. A job that is started with `gpu_features: none` can move to other layouts.
    """

    code = "kept-layout-differs"


class GpuDriverTooOldError(RestoreRefusedError):
    """The GPU driver of this machine can't restore the job's memory to {gpus}; nothing was started.

    Fix: {fix}.
    """

    code = "gpu-driver-too-old"


def check_driver_version(*, other_gpus: bool, arenas: bool = False, kept: bool = False) -> None:
    """Raise :class:`GpuDriverTooOldError` unless this machine's NVIDIA driver can restore a job onto the GPUs
    that it had at the take or, with `other_gpus`, onto different ones.

    :param arenas: the snapshot has the job's GPU memory apart from its processes.
    :param kept: the snapshot has live NCCL communicators.
    """
    if arenas:
        needs = DriverFeature.CUSTOM_STORAGE
    elif kept:
        needs = DriverFeature.KEEPING
    elif other_gpus:
        needs = DriverFeature.OTHER_GPUS
    else:
        needs = DriverFeature.CHECKPOINTS
    why, fix = CudaBackend.missing_support(needs)
    if why:
        raise GpuDriverTooOldError(gpus=needs.value, fix=fix, evidence=[why])


def _refuse_unfit(
    saved_gpus: Sequence[SavedGpu], gpus_here: Sequence[GpuDevice], pairs: Mapping[str, str]
) -> None:
    """Check that the GPUs which will get the job's memory are healthy, and have room for it."""
    # If no sizes were recorded, the job may be using any of its GPUs.
    used_by_job = [gpu for gpu in saved_gpus if gpu.needed] or saved_gpus
    targets = {pairs.get(gpu.uuid, gpu.uuid) for gpu in used_by_job}
    evidence = [gpu.describe_failure() for gpu in gpus_here if gpu.failure and gpu.uuid in targets]
    if evidence:
        raise GpusDifferError(evidence=evidence)
    needed_bytes = {pairs.get(gpu.uuid, gpu.uuid): gpu.needed for gpu in saved_gpus}
    evidence = job_memory.shortfalls(needed_bytes, gpus_here)
    if evidence:
        raise GpusDifferError(evidence=evidence)


def _guess_job_gpus(node: Sequence[SavedGpu], now: Sequence[GpuDevice]) -> Sequence[SavedGpu]:
    """Guess which GPUs the job had, for a snapshot of an older release, which lists all GPUs of its node.
    Return all of them if that is ambiguous.

    The only clue is how much memory became free on each GPU during the take. That misses a GPU on which the
    job had nothing, and may include one on which another job freed memory.

    :param node: all GPUs of the node at the take. Each one's `needed` is the memory that became free on it.
    :param now: the GPUs that the restored job gets.
    """
    used_gpus = [old for old in node if old.needed]
    # There is something to choose only if the job now gets fewer GPUs than the node had.
    if not 0 < len(now) < len(node):
        return node
    if len(used_gpus) == len(now):
        return used_gpus
    # If all of the job's new GPUs are among the old node's, they are probably those that it had. Accept that
    # if they include all used GPUs, or were all used.
    still_present = [old for old in node if old.uuid in {new.uuid for new in now}]
    unmoved = len(still_present) == len(now) and (
        set(used_gpus) <= set(still_present) or set(still_present) <= set(used_gpus)
    )
    return still_present if unmoved else node


def _replacements(metadata: MetadataParts, gpus_here: Sequence[GpuDevice]) -> dict[str, str]:
    """Return a map from the UUID of each GPU that the job had at the take to the UUID of the GPU that
    replaces it; empty if the job gets the same GPUs.

    :param gpus_here: the GPUs that the restored job may open.
    :raises GpusDifferError: they are too few or unhealthy, or lack memory.
    """
    failures = [gpu.describe_failure() for gpu in gpus_here if gpu.failure]
    sizes = metadata["gpu"]["bytes"]
    job_uuids = metadata.get("job_gpus")
    old_node_gpus = [SavedGpu(**gpu, needed=sizes.get(gpu["uuid"], 0)) for gpu in metadata["gpu"]["gpus"]]
    gpus_here = name_unhealthy(old_node_gpus, gpus_here)
    if job_uuids is None:  # an older release did not record which of the node's GPUs were the job's
        saved_gpus = _guess_job_gpus(old_node_gpus, gpus_here)
    else:
        saved_gpus = [gpu for gpu in old_node_gpus if gpu.uuid in job_uuids]

    pairs = pair_gpus(saved_gpus, gpus_here)
    if pairs is None:
        evidence = [
            f"the job had: {', '.join(gpu.name for gpu in saved_gpus)}",
            f"here the job may open: {', '.join(gpu.name for gpu in gpus_here) or 'none'}",
            *failures,
        ]
        if job_uuids is None:
            used = sum(gpu.needed > 0 for gpu in old_node_gpus)
            evidence.append(
                "an older release made this snapshot, which lists all GPUs of its node; "
                f"{used} of those GPUs held the job's memory"
            )
        raise GpusDifferError(evidence=evidence)
    _refuse_unfit(saved_gpus, gpus_here, pairs)
    return pairs


def _choose_gpus(
    metadata: MetadataParts, read: Callable[[], list[GpuDevice]]
) -> tuple[list[GpuDevice], dict[str, str]]:
    """Return the GPUs that a job may open, as `read` returns them, and its :func:`_replacements` among them.

    A lack of memory counts only if it lasts. Right after a job has ended, as before its own restore, the
    driver still shows its memory as used.

    :raises GpusDifferError: they are too few or unhealthy, or lack memory.
    """
    deadline = time.monotonic() + job_memory.LAG.total_seconds()
    while True:
        is_last_try = time.monotonic() > deadline
        gpus_here = read()
        try:
            return gpus_here, _replacements(metadata, gpus_here)
        except GpusDifferError:
            if is_last_try or not any(gpu.used for gpu in gpus_here):
                raise
        time.sleep(_POLL_SECONDS)


def _check_rdma_devices(needed: Sequence[str], root: roots.Root) -> None:
    """Raise :class:`RdmaDevicesDifferError` if an RDMA device that the job used is missing here. The ranks
    would notice only at the end of the restore.
    """
    if not needed:
        return
    here = rdma.available(root)
    if here is not None and not set(needed) <= set(here):
        evidence = [f"the job had: {', '.join(needed)}", f"here: {', '.join(here) or 'none'}"]
        raise RdmaDevicesDifferError(evidence=evidence)


def check_rails(needs: Sequence[RailRequirement], here: Sequence[rdma.RdmaPort] | None) -> list[Finding]:
    """Check that a node with these ports suits processes that use our net plugin over RDMA. Return a warning
    if fewer have a link than at the take, or if the ports are unknown.

    :raises RdmaPortsMissingError: the ports are too few, or all down.
    """
    if here is None:
        what = (
            "this node's RDMA ports can't be read; if the node has fewer ports than the job had, "
            "the job may fail"
        )
        return [Finding("rdma-unchecked", Severity.WARNING, what, fix="compare `rdma link` on both nodes")]
    warnings = []
    for need in needs:
        fitting = [port for port in here if port.is_chosen_by(need["hca"])]
        if need["links"]:
            fitting = [port for port in fitting if port.link in need["links"]]
        active = sum(port.active for port in fitting)
        evidence = [
            f"the job had: {need['ports']} ports ({', '.join(need['links'])}), {need['active']} with a link"
            + (f", chosen by NCCL_IB_HCA={need['hca'][:200]}" if need["hca"] else ""),
            f"here: {', '.join(map(str, here)) or 'none'}",
        ]
        if len(fitting) < need["ports"] or not active:
            raise RdmaPortsMissingError(evidence=evidence)
        if active < need["active"]:
            what = "fewer RDMA ports have a link than at the take; the job is slower until the links are back"
            warnings.append(
                Finding("rdma-ports-down", Severity.WARNING, what, "; ".join(evidence), "repair the links")
            )
    return warnings


def _check_kept_layout(metadata: MetadataParts, pairs: Mapping[str, str], root: roots.Root) -> list[Finding]:
    """If the tree keeps its NCCL communicators, compare this node's GPUs and NICs with the old node's, and
    return warnings.

    :raises KeptLayoutDiffersError: this node does not suit the communicators.
    """
    gpu = metadata["gpu"]
    if "kept" not in gpu:
        return []
    used = [saved_gpu["uuid"] for saved_gpu in gpu["gpus"] if gpu["bytes"].get(saved_gpu["uuid"])]
    targets = {uuid: pairs.get(uuid, uuid) for uuid in used}
    differences, warnings = kept_layout.compare(gpu["kept"], targets, metadata.get("rdma_rails", ()), root)
    if differences:
        raise KeptLayoutDiffersError(evidence=differences)
    return warnings


def check_pci_addresses(
    metadata: MetadataParts, pairs: Mapping[str, str], here: Mapping[str, str]
) -> list[Finding]:
    """Warn if a tree with NCCL gets GPUs in other slots, or may. CUDA goes on to report the old addresses
    (NVIDIA/cuda-checkpoint#48), by which a new communicator looks up its links and NICs.
    """
    old_addresses = dict(zip(metadata.get("job_gpus", ()), metadata.get("pci_addresses", ()), strict=False))
    moved = []
    for uuid, old_address in old_addresses.items():
        new_uuid = pairs.get(uuid, uuid)
        if new_uuid != uuid and old_address != here.get(new_uuid):
            moved.append(
                f"{old_address or 'an unknown address'} -> {here.get(new_uuid, 'an unknown address')}"
            )
    if not moved:
        return []
    what = (
        "the job's GPUs may be at other PCI addresses, while CUDA reports the old ones; NCCL may then choose "
        "slow paths, or fail and end the job"
    )
    fix = "give the job the GPUs in the same slots, or try `cw-snapshot gpu-check --only other-gpu` first"
    return [Finding("gpu-pci-address", Severity.WARNING, what, ", ".join(dict.fromkeys(moved)), fix)]


def check_gpus(
    metadata: MetadataParts, root: roots.Root, read: Callable[[], list[GpuDevice]] | None = None
) -> tuple[dict[str, str], list[Finding]]:
    """Check that a job with this root folder gets the GPUs, the driver and the RDMA devices that it needs.
    Return a map from each of its GPUs to the one that replaces it (empty for the same GPUs), and warnings.

    :param metadata: a tree's metadata, or what a migration's source says of a running tree in that form.
    :param read: a quicker way to read the GPUs that the job may open.
    :raises RestoreRefusedError: something is lacking.
    """

    def read_accessible_gpus() -> list[GpuDevice]:
        return gpu_access.may_open([roots.pid_inside(root)], CudaBackend.inventory())

    gpus_here, pairs = _choose_gpus(metadata, read or read_accessible_gpus)
    gpu = metadata["gpu"]
    target_uuids = {pairs.get(uuid, uuid) for uuid, size in gpu["bytes"].items() if size}
    partitioned = [
        f"{device.uuid} is partitioned (MIG)"
        for device in gpus_here
        if device.mig and device.uuid in target_uuids
    ]
    if partitioned:
        raise GpusDifferError(evidence=partitioned)
    check_driver_version(other_gpus=bool(pairs), arenas=bool(gpu.get("arenas")), kept="kept" in gpu)

    warnings = []
    rails = metadata.get("rdma_rails")
    if rails:
        warnings += check_rails(rails, rdma.ports(root))
    else:
        _check_rdma_devices(metadata.get("rdma_devices", ()), root)
    warnings += _check_kept_layout(metadata, pairs, root)
    if pairs:
        warnings += check_pci_addresses(metadata, pairs, gpu_inventory.pci_addresses())
        evidence = ", ".join(f"{old} -> {new}" for old, new in pairs.items() if old != new)
        warnings.append(
            Finding("gpus", Severity.WARNING, "the job gets other GPUs than it had at the take", evidence)
        )
    warnings += _check_other_users(gpus_here, target_uuids)
    return pairs, warnings


def _check_other_users(gpus_here: Sequence[GpuDevice], target_uuids: Collection[str]) -> list[Finding]:
    """Warn if other processes have memory on the GPUs that the job gets."""
    used_by_others = [
        f"{device.uuid}: {device.used >> 20} MiB"
        for device in gpus_here
        if device.uuid in target_uuids and device.used >= BUSY
    ]
    if not used_by_others:
        return []
    what = (
        "other processes use GPUs that the job gets; the job will be slower, "
        "and fails if those processes allocate more GPU memory"
    )
    return [Finding("gpus-in-use", Severity.WARNING, what, ", ".join(used_by_others), "see nvidia-smi there")]
