"""Findings about GPU use that prevents a take.

A take copies the job's GPU memory to the host: either into the job's own processes, or into *arenas*, which
are in-memory files of ours (snapshot/gpu/arenas.py). "Our library" is libcwnccl.so, which `run --gpu`
preloads into the job.

Sources: NVIDIA/cuda-checkpoint's README and issues, and users' measurements with drivers 580 and 595. We have
seen only driver 580, on one GPU (docs/reference/platforms.md).
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from cw_snapshot.snapshot.findings import Finding, Severity, refusal
from cw_snapshot.snapshot.gpu import forks, monitors
from cw_snapshot.snapshot.gpu.access import may_open
from cw_snapshot.snapshot.gpu.backend import DriverFeature
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.gpu.environment import KEEPS_COMMUNICATORS, settings_that_break_restore
from cw_snapshot.snapshot.gpu.host_memory import HostMemoryFit, HostMemoryReservation, tightest_fit
from cw_snapshot.snapshot.gpu.inventory import GpuContext, GpuDevice
from cw_snapshot.snapshot.gpu.nccl.control import initial_environment
from cw_snapshot.snapshot.gpu.offer import OFFER
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo
from cw_snapshot.snapshot.preflight.gpu import offer_findings, sharing_findings

_NCCL_THREADS = ("pt_nccl", "NCCL")
_UVM = "/dev/nvidia-uvm"
_ONE_GPU = re.compile(r"/dev/nvidia\d+")
_IPC = "/dev/shm/cuda.shm."
"""The path prefix of the files that libcuda makes for events and memory that several processes share.
Processes that use NCCL have one too.
"""
_CHECKED_NCCL = "CWSNAP_NCCL_CHECKED"
"""Is set if a stored verdict has chosen to keep communicators (docs/internals/gpu-choice.md)."""
_NSIGHT_LIBRARIES = ("libToolsInjection64.so", "libcuda-injection.so")
_START_FIX = "start the job with `cw-snapshot run --gpu`, or with the variables that docs/guides/gpu.md names"
_NO_LIBRARY_FIX = "start the job with `run --gpu`, whose library shuts NVML down for a take"
HOST_MEMORY = "gpu-host-memory"
MEMORY_FITS = "gpu-memory-fits"


def findings(
    facts: Sequence[ProcessInfo], gpus: Sequence[GpuDevice], *, arenas: bool = False
) -> list[Finding]:
    """Return findings about uses of GPUs that are known to break a take.

    :param gpus: the job's GPUs, each with the memory that the job uses on it.
    :param arenas: GPU memory goes to arenas, and not into the job's processes.
    """
    pids = CudaBackend.find(facts)
    gpu_processes = [process for process in facts if process.member.pid in pids]
    gpu_bytes = sum(gpu.used for gpu in gpus)
    all_findings = [finding for process in gpu_processes for finding in _check_process(process, gpus)]
    all_findings += [
        refusal(
            "gpu-mig",
            "the driver can't checkpoint processes on a partitioned GPU (MIG)",
            gpu.uuid,
            "disable MIG",
        )
        for gpu in gpus
        if gpu.mig and _job_may_use(gpu)
    ]
    server = mps_server(pids, serves=lambda pid: _may_serve(pid, gpus)) if gpu_processes else None
    if server:
        all_findings.append(
            refusal(
                "gpu-mps",
                "MPS runs on the job's GPUs, and the driver can't checkpoint its clients",
                f"pid {server} (nvidia-cuda-mps)",
                "stop MPS (`echo quit | nvidia-cuda-mps-control`) and restart the job; use `--force` if "
                "the job is not a client",
            )
        )
    if pids and gpu_bytes:
        groups = cgroups.memory_of([os.getpid()] if arenas else pids)
        fit = tightest_fit([HostMemoryReservation.of(gpus, groups)], groups)
        all_findings.append(check_host_memory(fit, arenas=arenas))
    all_findings.append(
        Finding(
            "gpu-untested",
            Severity.WARNING,
            "GPU support has run on only one real GPU, with one rank; the job may be lost",
            fix="keep an earlier snapshot or a checkpoint that the job has written itself",
        )
    )
    return all_findings


def _job_may_use(gpu: GpuDevice) -> bool:
    """Return whether the job has memory on a GPU, or the driver does not say."""
    return gpu.pids is None or bool(gpu.pids)


def check_driver() -> Iterator[Finding]:
    """Yield a refusal if the GPU driver can't checkpoint processes at all."""
    why, fix = CudaBackend.missing_support(DriverFeature.CHECKPOINTS)
    if why:
        yield refusal("gpu-driver", "the driver can't checkpoint processes", why, fix)


def no_custom_storage(why: str, fix: str) -> Finding:
    """Return the warning that the setting `gpu_custom_storage` has no effect on this take."""
    what = (
        "gpu_custom_storage is not used, so the driver copies GPU memory into the job and the pause is longer"
    )
    return Finding("gpu-custom-storage", Severity.WARNING, what, why, fix)


def check_non_cuda_processes(facts: Sequence[ProcessInfo], pids: Collection[int]) -> list[Finding]:
    """Return a refusal for each process that has GPU device files open without using CUDA, unless our
    library can shut its NVML down. The driver won't close those files, because it does not know the process.

    :param pids: processes that have a GPU open but don't use CUDA.
    """
    gpu_pids = CudaBackend.find(facts)
    refusals = []
    for process in facts:
        if process.member.pid not in pids:
            continue
        evidence = process.who
        fix = monitors.switch_for(process.member.pid)
        if not forks.has_library(process):
            fix = f"{_NO_LIBRARY_FIX}; or {fix}"
        else:
            why = monitors.why_kept(process.member.pid)
            if not why:
                continue
            evidence += f": {why}"
        parent = int(process.status.get("PPid", 0))
        # A child of a CUDA process may have inherited the files.
        if parent in gpu_pids and parent not in pids:
            evidence += f", a child of pid {parent}"
            if forks.has_not_executed(process.member.pid):
                fix = forks.fix_for(process)
        refusals.append(
            refusal(
                "gpu-inherited",
                "a process has a GPU's device files open and does not use CUDA; criu can't dump these files",
                evidence,
                fix,
                variant=fix,  # each cause has its own, without pids or sizes
            )
        )
    return refusals


def _check_process(process: ProcessInfo, gpus: Sequence[GpuDevice]) -> Iterator[Finding]:
    """Yield the findings about one GPU process."""
    yield from _check_nccl(process, gpus)
    yield from sharing_findings.findings(process)
    yield from _check_cuda_files(process, gpus)
    yield from _check_injected_tools(process)
    yield from _check_exports_of_kept(process)


def _check_exports_of_kept(process: ProcessInfo) -> Iterator[Finding]:
    """Warn if a take would export restored memory again on a driver that is reported to fail in that
    (ai-dynamo/snapshot#165, #206), and no verdict has shown that it works.
    """
    environment = initial_environment(process.member.pid)
    keeps_unchecked = environment.get(KEEPS_COMMUNICATORS) == "1" and _CHECKED_NCCL not in environment
    if not keeps_unchecked or not sharing_findings.has_exports_of_nccl(process):
        return
    why_older, _ = CudaBackend.missing_support(DriverFeature.CUSTOM_STORAGE)  # which came with driver 615
    if not why_older:
        yield Finding(
            "gpu-reexport",
            Severity.WARNING,
            "keeping communicators exports GPU memory again after the take, which NVIDIA reports to fail "
            "with driver 615; the job would then be killed",
            f"{process.who} shares memory through NCCL, and no verdict has chosen to keep",
            "run `gpu-check`, store its verdict, and start the job with `--gpu` alone",
        )


def _check_injected_tools(process: ProcessInfo) -> Iterator[Finding]:
    """Detect Nsight Systems and Nsight Compute, which need not come through libcupti."""
    for mapping in process.mappings:
        if mapping.name.rpartition("/")[2].startswith(_NSIGHT_LIBRARIES):
            yield sharing_findings.profiled(f"{process.who} has loaded {mapping.name}")
            return


def check_time_sharing(facts: Sequence[ProcessInfo], contexts: Sequence[GpuContext]) -> Iterator[Finding]:
    """Yield a refusal for each GPU on which several processes with NCCL communicators work.

    After its restore, driver 580 can't preempt a process within a kernel. NCCL's kernels wait for their
    peers, and the driver ends one that keeps another process off the GPU for about 5 s
    (docs/reference/platforms.md).
    """
    by_gpu: dict[str, list[ProcessInfo]] = {}
    for process in facts:
        own = [context for context in contexts if context.pid == process.member.pid]
        # Many ranks also have an idle context on the first GPU.
        most = max((context.used or 0 for context in own), default=0)
        largest = [context for context in own if (context.used or 0) == most]
        if len(largest) == 1 and _signs_of_nccl(process):
            by_gpu.setdefault(largest[0].uuid, []).append(process)
    for uuid, ranks in by_gpu.items():
        if len(ranks) > 1:
            yield refusal(
                "gpu-time-shared",
                "ranks of NCCL share a GPU, and may block each other and die after the driver's restore",
                f"{ranks[0].who} and {ranks[1].who} on {uuid}",
                "give each rank a GPU of its own",
            )


def _signs_of_nccl(process: ProcessInfo) -> list[str]:
    """Return the threads and files that show a process's communicators."""
    thread_names = set()
    with suppress(procfs.ProcessGoneError):
        thread_names = {procfs.read_stat(tid).comm for tid in procfs.thread_ids(process.member.pid)}
    shared_files = [mapping.name for mapping in process.mappings if mapping.name.startswith("/dev/shm/nccl-")]
    return [name for name in thread_names if name.startswith(_NCCL_THREADS)] + shared_files


def _check_nccl(process: ProcessInfo, gpus: Sequence[GpuDevice]) -> Iterator[Finding]:
    who = process.who
    evidence = _signs_of_nccl(process)
    if evidence:
        yield refusal(
            "nccl",
            "the job has an NCCL communicator, which no driver can checkpoint",
            f"{who} {evidence[0]}",
            "start the job with `cw-snapshot run --gpu`, whose library recreates communicators. That needs "
            "NCCL as a shared library, and agents of this version",
            pid=process.member.pid,
        )

    environment = initial_environment(process.member.pid)
    has_nccl = any("/libnccl.so" in mapping.name for mapping in process.mappings)
    if has_nccl and OFFER in environment:
        yield from offer_findings.findings(
            process, environment, gpus_in_use=sum(gpu.used > 0 for gpu in gpus)
        )
        return
    harmful_settings = settings_that_break_restore(environment) if has_nccl else []
    if harmful_settings:
        yield Finding(
            "nccl-environment",
            Severity.WARNING,
            "if the process uses NCCL after a restore, it may hang or mix up its data",
            f"{who} {', '.join(harmful_settings)}",
            _START_FIX,
            pid=process.member.pid,
        )


def _check_cuda_files(process: ProcessInfo, gpus: Sequence[GpuDevice]) -> Iterator[Finding]:
    """Detect shared and managed GPU memory by the files that CUDA opens and maps for them. Unlike
    `sharing_findings`, this works without our library in the process.
    """
    who = process.who
    ipc = [name for name in process.files if name.startswith(_IPC)]
    if ipc:
        yield refusal(
            "cuda-ipc",
            "the process shares GPU memory or events with others, which the driver can't checkpoint",
            f"{who} {ipc[0]}",
            "don't pass CUDA tensors to other processes",
            pid=process.member.pid,
        )
    # Each CUDA context maps this device once.
    uvm_mappings = sum(mapping.name == _UVM for mapping in process.mappings)
    contexts = _count_contexts(process, gpus)
    if uvm_mappings > contexts:
        finding = refusal(
            "managed-memory",
            "the job seems to use managed memory, which the driver can't checkpoint",
            f"{who} maps {_UVM} {uvm_mappings} times; GPUs in use: {contexts}",
            "allocate with cudaMalloc; optimizers named paged use managed memory",
        )
        yield replace(finding, variant="suspected")


def _count_contexts(process: ProcessInfo, gpus: Sequence[GpuDevice]) -> int:
    """Return the number of GPUs that a process uses, at least 1. If the driver does not list each GPU's
    processes, count the GPU devices that the process has open; that is an upper bound, since CUDA opens idle
    GPUs too.
    """
    if any(gpu.pids for gpu in gpus):
        return max(1, sum(process.member.pid in (gpu.pids or ()) for gpu in gpus))
    return max(1, len(set(filter(_ONE_GPU.fullmatch, process.files))))


def _may_serve(server: int, gpus: Sequence[GpuDevice]) -> bool:
    """Return whether the job may be a client of this server of NVIDIA's Multi-Process Service (MPS). A server
    has memory on its clients' GPUs, so a job that is alone on its GPUs is no client.
    """
    unreported = {gpu.uuid for gpu in gpus if gpu.pids is None}
    shared_with_others = {gpu.uuid for gpu in gpus if gpu.pids and gpu.shared}
    candidates = unreported | shared_with_others
    if not candidates:
        return False
    return any(gpu.uuid in candidates for gpu in may_open([server], CudaBackend.inventory()))


def mps_server(
    clients: Sequence[int], processes: Path = procfs.PROC, serves: Callable[[int], bool] = bool
) -> int | None:
    """Return the pid of a server of NVIDIA's Multi-Process Service (MPS), or of the daemon that starts one;
    else None. We can't see which processes are its clients.

    :param clients: pids of the job. A server is recognized by its process name, which anybody can choose, so
        only processes of root and of the job's users count.
    :param serves: tells whether the server with a given pid may have the job among its clients.
    """

    def uid_of(process: Path) -> bytes | None:
        with suppress(OSError, IndexError):
            return (process / "status").read_bytes().partition(b"\nUid:")[2].split()[0]
        return None

    users = {b"0", *(uid_of(processes / str(pid)) for pid in clients)} - {None}
    for path in processes.glob("[0-9]*/comm"):
        with suppress(OSError):
            if not path.read_bytes().startswith(b"nvidia-cuda-mps"):
                continue
            if uid_of(path.parent) in users and serves(int(path.parent.name)):
                return int(path.parent.name)
    return None


def check_host_memory(fit: HostMemoryFit, *, arenas: bool) -> Finding:
    """Return a finding on whether a copy of the job's GPU memory fits into host memory.

    :param arenas: the copy goes to arenas, which count in our own cgroups until the snapshot is stored.
        Otherwise it goes into the job's processes. Their shadows share it, and free it as it is stored.
    """
    if fit.fits:
        return Finding(MEMORY_FITS, Severity.OK, "the job's GPU memory fits into host memory", str(fit))
    fix = "raise the job's memory limit, or free memory elsewhere"
    if arenas:
        fix = (
            "free memory, or raise the memory limit of this command or of the agent: the buffers for GPU "
            "memory count towards that limit"
        )
    what = "the job's GPU memory does not fit into the host memory that is left"
    return refusal(HOST_MEMORY, what, str(fit), fix)
