"""The steps that restore a job onto another GPU of this machine, as after a requeue.

A restore keeps each GPU that the job may still open. So the job is started and taken in a cgroup that allows
one GPU, and restored in a cgroup that allows another.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from cw_snapshot.coordinator.admin.gpu_check import device_groups
from cw_snapshot.coordinator.admin.gpu_check.questions import Facts
from cw_snapshot.coordinator.admin.gpu_check.step_runner import StepRunner, printed
from cw_snapshot.coordinator.admin.gpu_check.trainings import Training
from cw_snapshot.coordinator.admin.gpu_check.verdicts import StepFailedError
from cw_snapshot.snapshot.gpu import access as gpu_access
from cw_snapshot.snapshot.gpu import inventory as gpu_inventory
from cw_snapshot.snapshot.gpu.backend import DriverFeature
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from cw_snapshot.snapshot.kernel import cgroups


def equal_pair(gpus: Sequence[GpuDevice], visible: str | None) -> tuple[GpuDevice, GpuDevice] | None:
    """Return the first two healthy GPUs of one model.

    :param visible: CUDA_VISIBLE_DEVICES, with which the user keeps the check off the other GPUs.
    """
    if visible is not None:
        # The variable names each GPU by its index, or by a prefix of its UUID.
        names = [name.strip() for name in visible.split(",")]
        uuids = tuple(name for name in names if name.startswith("GPU-"))
        gpus = [gpu for index, gpu in enumerate(gpus) if str(index) in names or gpu.uuid.startswith(uuids)]
    healthy_gpus = [gpu for gpu in gpus if not gpu.failure]
    for first, second in itertools.combinations(healthy_gpus, 2):
        if first.name == second.name and first.total == second.total:
            return first, second
    return None


def run(runner: StepRunner) -> None:
    why, fix = CudaBackend.missing_support(DriverFeature.OTHER_GPUS)
    pair = equal_pair(runner.gpus, os.environ.get("CUDA_VISIBLE_DEVICES"))
    parent = device_groups.own_group()
    skip_reason = ""
    if not pair:
        skip_reason = "needs two GPUs of one model"
    elif why:
        skip_reason = f"{why}: {fix}"
    elif not parent:
        skip_reason = "needs to make cgroups: run the check outside a container"

    def move(options: Sequence[str], facts: Facts) -> None:
        assert pair and parent
        # In a cgroup the only GPU has the number 0.
        command = ["env", "-u", "CUDA_VISIBLE_DEVICES", *map(str, runner.job(*options))]
        _move(runner, Training("other-gpu", command), pair, parent, facts)

    runner.do("another GPU: take, kill and restore there", partial(move, ()), skip_reason)
    # NCCL looks its GPU up by the PCI address, and users report that CUDA still gives the old one.
    with_nccl = partial(move, ("--nccl", runner.nccl))
    runner.do("another GPU: the same with NCCL", with_nccl, skip_reason or runner.no_nccl)


def _minors(gpus: Sequence[GpuDevice]) -> Mapping[str, int]:
    """Return the N of each GPU's /dev/nvidiaN. Where the driver does not say it, the index is a guess."""
    descriptions = gpu_inventory.descriptions(gpu_inventory.DRIVER)
    return gpu_access.minors(gpus, descriptions) or {gpu.uuid: index for index, gpu in enumerate(gpus)}


def _move(
    runner: StepRunner, training: Training, pair: Sequence[GpuDevice], parent: Path, facts: Facts
) -> None:
    jobs = runner.jobs
    minors = _minors(runner.gpus)
    jobs.stop()
    with ExitStack() as stack:
        groups = []
        for gpu in pair:
            other_minors = [minor for uuid, minor in minors.items() if uuid != gpu.uuid]
            groups.append(stack.enter_context(device_groups.without_gpus(parent, other_minors)))
            _require_only(gpu, groups[-1])
        source_group, target_group = groups
        stack.callback(jobs.stop)  # a cgroup can only be removed once it is empty

        with jobs.behind(device_groups.command_in(source_group)):
            jobs.take(training, facts)
        with jobs.behind(device_groups.command_in(target_group)):
            jobs.restore(training, facts)
        if target_group not in cgroups.folders([member.pid for member in jobs.tree().living], "devices"):
            raise StepFailedError("the restored job has left its cgroup, so it may be on the old GPU")
    facts["result"] = f"from {pair[0].uuid} to {pair[1].uuid}"


def _require_only(gpu: GpuDevice, group: Path) -> None:
    """Check that a cgroup shows only this GPU. Otherwise a restore onto the old GPU would pass the step."""
    query = ("nvidia-smi", "--query-gpu=uuid", "--format=csv,noheader")
    visible_uuids = [
        line.split(",")[0] for line in printed(*device_groups.command_in(group), *query).splitlines()
    ]
    if visible_uuids != [gpu.uuid]:
        raise StepFailedError(f"in a cgroup that allows only {gpu.uuid}, nvidia-smi shows {visible_uuids}")
