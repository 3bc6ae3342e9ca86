"""Findings about GPU memory that a process shares with others.

A take first has the driver *lock* a process (block its GPU calls), and then *checkpoint* it (move its GPU
memory to the host). The driver locks a process that shares memory without complaint. But it then hangs in the
checkpoint (multicast objects, IPC), or fails the restore for good (memory imported from another process), and
the job is lost. So these refusals must come before the checkpoint.

Our preloaded library, libcwnccl.so, counts each process's shared objects in a table
(snapshot/gpu/sharing.py). We read it in preflight, and again after the lock.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import Finding, Severity, merge_similar, refusal
from cw_snapshot.snapshot.gpu.sharing import SharedObjects, SharingKind, shared_objects
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo
from cw_snapshot.snapshot.preflight.gpu import framework_switches

SHARED_CODE = "gpu-shared-memory"
PEER_CODE = "gpu-peer-memory"
PROFILER_CODE = "gpu-profiler"
_NOUNS = {
    SharingKind.IMPORTED: "imported allocation",
    SharingKind.EXPORTED: "exported allocation",
    SharingKind.MULTICAST: "multicast object",
    SharingKind.IPC_IMPORTED: "imported IPC allocation",
    SharingKind.IPC_EXPORTED: "exported IPC allocation",
    SharingKind.IPC_EVENT: "IPC event",
    SharingKind.MANAGED: "managed allocation",
}
_EXPORTS = (SharingKind.EXPORTED, SharingKind.IPC_EXPORTED)
_NCCL_FIX = (
    "start the job with `run --gpu`, leave NCCL_NVLS_ENABLE and NCCL_SET_THREAD_NAME unset, and use "
    "none of NCCL's windows"
)


class GpuMemorySharedError(CwError):
    """The job was using shared GPU memory when the take paused its GPU calls. The driver would have lost that
    memory, so the take was aborted. No memory was moved; the job runs on.

    Fix: follow the fix in each finding. If the job shares memory only for a moment, take again.
    """

    code = "gpu-memory-shared"
    exit_code = ExitCode.REFUSED


def findings(process: ProcessInfo) -> Iterator[Finding]:
    """Yield the findings for a running process that uses CUDA. What NCCL has made is left out, because it
    goes with the communicators, or our library releases it after them.
    """
    pid = process.member.pid
    who = f"pid {pid} ({process.comm})"
    try:
        table = shared_objects(pid, process.mappings)
    except OSError:  # it has exited, or started another program; check_locked reads whatever is there by then
        return
    if table is None:
        yield _unwatched(f"{who} has not loaded this release's libcwnccl.so")
    for objects in table or ():
        # After a restore, NCCL can't make multicast objects again (users' reports of driver 580).
        if not objects.by_nccl or objects.kind is SharingKind.MULTICAST:
            yield _finding(who, objects)


def has_exports_of_nccl(process: ProcessInfo) -> bool:
    try:
        table = shared_objects(process.member.pid, process.mappings)
    except OSError:  # it has exited
        return False
    return any(objects.by_nccl and objects.kind is SharingKind.EXPORTED for objects in table or ())


def check_locked(pids: Iterable[int]) -> None:
    """Prove that processes whose GPU calls are blocked share nothing. Preflight's answer is not enough: the
    job has run on since, and NCCL may have left something behind.

    :raises GpuMemorySharedError: one does, or its memory can't be read.
    """
    all_findings = []
    for pid in pids:
        try:
            table = shared_objects(pid, procfs.mappings(pid))
        except (OSError, procfs.ProcessGoneError) as error:
            raise GpuMemorySharedError(evidence=[f"pid {pid} could not be checked: {error}"]) from error
        for objects in table or ():
            # NCCL exports the job's own buffers when they are registered. An export alone does no harm, and a
            # peer that still imports it gets a refusal of its own.
            if objects.by_nccl and objects.kind in _EXPORTS:
                continue
            all_findings.append(_finding(f"pid {pid}", objects))
    # The other findings were preflight's too, and the user may have forced them.
    shared = [finding for finding in all_findings if finding.code == SHARED_CODE]
    if shared:
        raise GpuMemorySharedError(evidence=[str(finding) for finding in merge_similar(shared)])


def _unwatched(evidence: str) -> Finding:
    what = (
        "cw-snapshot can't see whether the process shares GPU memory with others; if so, a take loses the job"
    )
    fix = "start the job with `cw-snapshot run --gpu`, and keep libcwnccl.so first in its LD_PRELOAD"
    return Finding("gpu-unwatched", Severity.WARNING, what, evidence, fix)


def profiled(evidence: str) -> Finding:
    """Return the refusal of a process with a profiler (NVIDIA/cuda-checkpoint#15)."""
    return refusal(
        PROFILER_CODE,
        "a profiler is attached to the job's CUDA, and NVIDIA says that checkpoints don't work then",
        evidence,
        "start the job without Nsight, and without a profile of CUDA by torch or JAX; or use `--force` if "
        "`gpu-check --only profiler` says that this driver brings such a job back",
    )


def _finding(who: str, objects: SharedObjects) -> Finding:
    if objects.kind is SharingKind.OTHER_DLSYM:
        return _unwatched(f"{who} uses the dlsym of {objects.library}")
    if objects.kind is SharingKind.UNKNOWN_FUNCTION:
        return refusal(
            "gpu-unknown-function",
            "the job can call a driver function that is newer than cw-snapshot, and so could share GPU "
            "memory undetected",
            f"{who} {objects.library}",
            "upgrade cw-snapshot and start the job again; or use `--force` if you know that the job shares "
            "no GPU memory",
        )
    if objects.kind is SharingKind.PROFILER:
        return profiled(f"{who} has started {objects.library}")
    if objects.kind is SharingKind.PEER:
        return refusal(
            PEER_CODE,
            "a process has memory that several of its GPUs map, which NVIDIA reports to fail the restore",
            f"{who} has peer access by {objects.library or 'other libraries'}",
            "give each process one GPU; or use `--force` if `gpu-check --only peer` says that this driver "
            "brings such a job back",
        )
    plural = "" if objects.count == 1 else "s"
    evidence = (
        f"{who} has {objects.count} {_NOUNS[objects.kind]}{plural} of {objects.library or 'other libraries'}"
    )
    if objects.kind is SharingKind.MANAGED:
        return refusal(
            "managed-memory",
            "the job uses managed memory, which the driver can't checkpoint",
            evidence,
            "allocate with cudaMalloc; optimizers named paged use managed memory",
        )
    return refusal(
        SHARED_CODE,
        "the job shares GPU memory between processes, and the driver would lose that memory in a take",
        evidence,
        _NCCL_FIX if objects.by_nccl else framework_switches.against_sharing(objects),
        variant=f"{objects.kind.name} {objects.library}",
    )
