"""What a job on GPUs needs in its environment from its start on, so that it can be taken and come back.

Read in NVIDIA's issues and users' reports (drivers 570 to 610); not tried on a GPU (docs/gpu.md).
"""

from __future__ import annotations

from collections.abc import Mapping

NEEDED = {
    # A process that has a multicast object hangs in the checkpoint (NVIDIA/nccl#2340).
    "NCCL_NVLS_ENABLE": "0",
    # A communicator that is made anew after a restore waits for ever (NVIDIA/nccl#2350).
    "NCCL_CUMEM_HOST_ENABLE": "0",
    # Its threads and connections outlive the communicators.
    "NCCL_RAS_ENABLE": "0",
    # So do open InfiniBand devices, which criu can't dump.
    "NCCL_IB_DISABLE": "1",
    # It ends a process that seems to hang for 8 minutes; a take or the time until a restore may be longer.
    "TORCH_NCCL_ENABLE_MONITORING": "0",
}

_AFTER_A_RESTORE = ("NCCL_NVLS_ENABLE", "NCCL_CUMEM_HOST_ENABLE")
"""Without these values new communicators fail or wait for ever."""


def for_snapshots(job: str, tree: int, environment: Mapping[str, str]) -> dict[str, str]:
    """What to add to a tree's environment; what is set there already stays.

    NCCL recognizes ranks on the same host by a hash that it keeps over a restore. On new nodes ranks that are
    apart could seem to be together, and their data would be wrong (NVIDIA/nccl#2348). So each tree is a host.
    """
    wanted = {**NEEDED, "NCCL_HOSTID": f"{job}-{tree}"}
    return {name: value for name, value in wanted.items() if name not in environment}


def breaks_a_restore(environment: Mapping[str, str]) -> list[str]:
    """What is wrong for the communicators that a process makes after a restore."""
    wrong = [
        f"{name} is {environment.get(name) or 'unset'}"
        for name in _AFTER_A_RESTORE
        if environment.get(name) != NEEDED[name]
    ]
    return wrong if environment.get("NCCL_HOSTID") else [*wrong, "NCCL_HOSTID is unset"]
