"""Parts of a take on their own, without criu: a failure then points at NCCL or at the driver.

There are two parts: :func:`communicators_down` tries NCCL, and :func:`hold` the driver. A job is "held" while
the driver has checkpointed it, so that its GPU memory is on the host. Both write their measurements into the
dict `facts`, which goes into the check's report.

The commands that are sent to the ranks go to our preloaded library, libcwnccl.so (docs/internals/nccl.md).
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, cast

from cw_snapshot.coordinator.admin.gpu_check.questions import Facts
from cw_snapshot.coordinator.admin.gpu_check.verdicts import StepFailedError
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.quiesce import RankStatus
from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch
from cw_snapshot.coordinator.protocol.recreating import arguments_with_ids
from cw_snapshot.snapshot.gpu import arenas, job_memory
from cw_snapshot.snapshot.gpu import inventory as gpu_inventory
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.gpu.nccl.control import POLL_SECONDS, NcclRanks, describe_statuses
from cw_snapshot.snapshot.kernel import process_info, procfs
from cw_snapshot.snapshot.kernel.timing import gpu_copy_limit
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.preflight.gpu import nccl_findings

_NCCL_LIMIT = timedelta(seconds=60)
_FREEZE = "freeze 600000"
"""The command that freezes NCCL calls. Its lease, in milliseconds, is so long that it needs no renewal."""
DRIVERS_OWN = 16 << 20
"""By how many bytes the driver's own use of an idle GPU may differ after the driver has started anew."""
_FREED_SECONDS = 10
"""How long nvidia-smi may show memory that is free already. A user of driver 595 has measured one second."""
_SMI_POLL_SECONDS = 0.2


@contextmanager
def communicators_down(tree: Tree, facts: Facts) -> Iterator[None]:
    """Destroy the job's NCCL communicators for the duration of the block, and recreate them afterwards.

    After a failure they are not recreated, since the check discards that job.
    """
    ranks = NcclRanks(member.pid for member in tree.living)
    started_at = time.monotonic()
    if not ranks.pids:
        raise StepFailedError("no process made its communicator through libcwnccl.so")
    _reach_quiesce_point(ranks)
    statuses = ranks.send("down")
    while any(status["state"] == "going-down" for status in statuses):
        time.sleep(POLL_SECONDS)
        statuses = ranks.send("status")
    if any(status["state"] != "down" or status["why"] for status in statuses):
        raise StepFailedError("; ".join(describe_statuses(statuses)))
    facts["down_seconds"] = round(time.monotonic() - started_at, 3)
    time.sleep(deadlines.NCCL_WATCHDOG.total_seconds())
    facts["left_while_down"] = list(map(str, nccl_findings.after_teardown(tree)))

    yield

    started_at = time.monotonic()
    failed_statuses = ranks.resume(deadlines.nccl_resumed(_NCCL_LIMIT))
    if failed_statuses:
        raise StepFailedError("; ".join(describe_statuses(failed_statuses)))
    facts["up_seconds"] = round(time.monotonic() - started_at, 3)


def _reach_quiesce_point(ranks: NcclRanks) -> None:
    """Bring all ranks to a point where they have made the same NCCL calls, as a take's coordinator does."""
    search = QuiesceSearch(_NCCL_LIMIT, _NCCL_LIMIT)
    ranks.send(_FREEZE)
    while True:
        statuses = cast(list[RankStatus], ranks.send("status"))
        # The search takes reports and gives orders by participant. Here there is only one, named "".
        order = search({"": {"statuses": statuses}}, time.monotonic())[""]
        # `arm` means that the point is reached. The other two orders bring the ranks nearer to it.
        if order["step"] == "arm":
            ranks.send(f"arm {_NCCL_LIMIT.seconds * 1000}", arguments_with_ids(order))
            return
        if order["step"] == "target" or order["step"] == "prepare":
            ranks.send(order["step"], order["values"])
        else:
            raise StepFailedError("the ranks did not reach a point where all have made the same NCCL calls")
        time.sleep(POLL_SECONDS)


def _arenas_for(pids: Sequence[int]) -> list[arenas.Arena]:
    """Create an arena for each process and GPU: a file that receives the GPU memory with custom storage."""
    contexts = gpu_inventory.contexts()
    gpus = job_memory.attribute_to_job(gpu_inventory.read(), contexts, pids)
    sizes = arenas.expected_sizes(gpus, contexts, pids)
    if not sizes:
        raise StepFailedError("nvidia-smi does not say which process uses which GPU")
    return [arenas.create(pid, uuid, size) for (pid, uuid), size in sizes.items()]


def fuller_than(idle: Mapping[str, int]) -> list[str]:
    """Return the UUIDs of the GPUs that have more bytes in use than `idle` says."""
    return [gpu.uuid for gpu in gpu_inventory.read() if gpu.used > idle.get(gpu.uuid, 0) + DRIVERS_OWN]


def _await_freed(idle: Mapping[str, int]) -> float:
    """Wait until the GPUs look idle again, or a driver has had time to show that. Return the seconds."""
    started_at = time.monotonic()
    while fuller_than(idle) and time.monotonic() - started_at < _FREED_SECONDS:
        time.sleep(_SMI_POLL_SECONDS)
    return round(time.monotonic() - started_at, 2)


def hold(
    tree: Tree, log: Path, idle: Mapping[str, int], facts: Facts, *, custom_storage: bool = False
) -> None:
    """Have the driver lock, checkpoint, restore and unlock the job. Record each state in `facts`.

    :param idle: the bytes in use on each GPU without the job.
    :param custom_storage: have the GPU memory copied into files of ours, instead of the driver's own memory.
    """
    pids = CudaBackend.find(process_info.gather(tree))
    facts["before"] = seen_of(pids)
    storage_arenas = _arenas_for(pids) if custom_storage else []
    backend = CudaBackend(pids, log, arenas=storage_arenas)
    limit = gpu_copy_limit(facts["before"]["gpu_bytes"])
    steps = {
        "prepared": backend.prepare,
        "pinned": backend.pin,
        "locked": backend.lock,
        "held": backend.checkpoint,
    }
    try:
        for name, step in steps.items():
            step(limit)
            if name == "held":
                facts["freed_after_seconds"] = _await_freed(idle)
            facts[name] = {"state": list(backend.state().values()), **seen_of(pids)}
        if storage_arenas:
            facts["arenas"] = [
                {"gpu_bytes": arena.size, "file_bytes": os.fstat(arena.fd).st_size}
                for arena in storage_arenas
            ]
            facts["huge_shared_bytes"] = procfs.meminfo().get("ShmemHugePages")
        backend.unlock(limit)
    finally:
        backend.end(done=False)
        arenas.close(storage_arenas)

    facts["back"] = {"state": list(backend.state().values()), **seen_of(pids)}
    facts["seconds"] = {call: round(seconds, 3) for call, seconds in backend.seconds.items()}
    copied_bytes = facts["locked"]["gpu_bytes"] - facts["held"]["gpu_bytes"]
    for name, call in (("to_host_gb_s", "checkpoint"), ("to_gpu_gb_s", "restore")):
        facts[name] = round(copied_bytes / 1e9 / max(backend.seconds[call], 1e-6), 2)
    if facts["held"]["devices"]:
        raise StepFailedError(
            f"checkpointed processes still have device files open: {facts['held']['devices']}"
        )
    if copied_bytes <= 0:
        raise StepFailedError("no GPU memory became free while the processes were checkpointed")
    facts["result"] = f"{facts['to_host_gb_s']:g} GB/s to the host, {facts['to_gpu_gb_s']:g} GB/s back"


def seen_of(pids: Sequence[int]) -> dict[str, Any]:
    """Return what these processes use now.

    The keys are `resident` (bytes of host memory, by kind), `devices` (how often each GPU device file is open
    or mapped), and `not_forked` (bytes that a fork would not copy, `dc`, or would wipe, `wf`). `gpu_bytes` is
    the memory in use on all GPUs, by any process.
    """
    devices: dict[str, int] = {}
    unforked: dict[str, int] = {}
    resident: dict[str, int] = {}
    for pid in pids:
        status = procfs.status(pid)
        for name in ("RssAnon", "RssFile", "RssShmem"):
            resident[name] = resident.get(name, 0) + procfs.status_bytes(status, name)
        names = [descriptor.target for descriptor in procfs.descriptors(pid)] + [
            mapping.name for mapping in procfs.mappings(pid)
        ]
        for name in names:
            if name.startswith("/dev/nvidia"):
                devices[name] = devices.get(name, 0) + 1
        for (start, end), flags in procfs.vm_flags(pid).items():
            for flag in {"dc", "wf"} & set(flags.split()):
                unforked[flag] = unforked.get(flag, 0) + end - start
    gpu_bytes = sum(gpu.used for gpu in gpu_inventory.read())
    return {"gpu_bytes": gpu_bytes, "resident": resident, "devices": devices, "not_forked": unforked}
