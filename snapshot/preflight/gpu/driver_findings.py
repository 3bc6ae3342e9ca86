"""Findings about what lies below a job: unhealthy GPUs, and breakpoints in the driver's library."""

from __future__ import annotations

import os
import platform
from collections.abc import Iterator, Sequence
from contextlib import suppress

from cw_snapshot.snapshot.findings import NOT_RESTORABLE, Finding, Severity, refusal
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.gpu.inventory import GpuContext, GpuDevice
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.pagemap import Pagemap
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo

UNHEALTHY_CODE = "gpu-unhealthy"
_UVM = "/dev/nvidia-uvm"
_BREAKPOINTS = {"x86_64": (b"\xcc",), "aarch64": (b"\xa0\x00\x20\xd4", b"\x00\x00\x20\xd4")}
"""The instructions that uprobes and debuggers write: `int3`, or `brk #5` and `brk #0`."""


def check_health(
    facts: Sequence[ProcessInfo], gpus: Sequence[GpuDevice], running: Sequence[GpuContext]
) -> Iterator[Finding]:
    """Yield a refusal if the job uses an unhealthy GPU, or may do so. One that it leaves idle is no obstacle,
    since a take is how a job leaves such a node.

    :param gpus: all that the job may open.
    """
    # A partitioned GPU hides its memory from containers. It has a finding of its own.
    unhealthy = [gpu for gpu in gpus if gpu.failure and not gpu.mig]
    if not unhealthy:
        return
    pids = CudaBackend.find(facts)
    healthy = {gpu.uuid for gpu in gpus if not gpu.failure}
    job_contexts = [context for context in running if context.pid in pids]
    evidence = "; ".join(gpu.describe_failure() for gpu in unhealthy)
    restore = "restore the job's last snapshot on other GPUs"
    unhealthy_uuids = {gpu.uuid for gpu in unhealthy}
    if not healthy or any(context.uuid in unhealthy_uuids for context in job_contexts):
        what = "the job uses an unhealthy GPU, whose memory the driver can't save"
        yield refusal(UNHEALTHY_CODE, what, evidence, restore, variant="in-use")
    elif not job_contexts or any(_has_unlisted_context(process, job_contexts) for process in facts):
        what = "the job may open an unhealthy GPU, and the driver does not say whether it uses that GPU"
        yield refusal(
            UNHEALTHY_CODE,
            what,
            evidence,
            f"use `--force` if the job does not use that GPU; otherwise {restore}",
        )
    elif not all(gpu.uuid for gpu in unhealthy):
        what = "an idle GPU of the job has no UUID any more, so the driver may refuse a restore on other GPUs"
        yield Finding(UNHEALTHY_CODE, Severity.WARNING, what, evidence, "keep an earlier snapshot too")


def _has_unlisted_context(process: ProcessInfo, listed: Sequence[GpuContext]) -> bool:
    """Return whether a process has more CUDA contexts than the driver lists: an unhealthy GPU may list none.
    Each context maps the UVM device once, so a launcher without a context does not count.
    """
    contexts = sum(mapping.name.startswith(_UVM) for mapping in process.mappings)
    return contexts > sum(context.pid == process.member.pid for context in listed)


def check_breakpoints(facts: Sequence[ProcessInfo]) -> Iterator[Finding]:
    """Yield findings if a tracer has put breakpoints into libcuda or libcudart, as Datadog's GPU monitoring
    does. The snapshot would hold them without their tracer, and users report that each CUDA call then hangs
    after a restore (ai-dynamo/snapshot#168).
    """
    pids = CudaBackend.find(facts)
    for process in facts:
        if process.member.pid not in pids:
            continue
        library = _library_with_breakpoint(process)
        if library:
            evidence = f"pid {process.member.pid} ({process.comm}) {library}"
            fix = "turn off the tracer on this node, such as Datadog's GPU monitoring, and take again"
            what = "a tracer has put breakpoints into CUDA's library"
            yield refusal("gpu-breakpoints", what, evidence, fix)
            # `--force` overrides the refusal. This still keeps `--stop` from killing the job.
            what = "after a restore, the job would hang at a tracer's breakpoints"
            yield Finding(NOT_RESTORABLE, Severity.WARNING, what, evidence, fix)


def _library_with_breakpoint(process: ProcessInfo) -> str:
    for mapping in process.mappings:
        _, _, file_name = mapping.name.rpartition("/")
        if "x" in mapping.perms and file_name.startswith("libcuda"):
            # The process or the mapping may be gone. Other checks refuse a process that we may not read.
            with suppress(OSError, procfs.ProcessGoneError):
                if _has_breakpoint(process.member.pid, mapping):
                    return mapping.name
    return ""


def _has_breakpoint(pid: int, code: procfs.Mapping) -> bool:
    """Return whether mapped code has a breakpoint that its file lacks. Only pages that were written to are
    compared. They stay private copies after a tracer has left, so that alone proves nothing.
    """
    with Pagemap(pid) as pagemap:
        written = pagemap.private_pages(code.start, code.end)
    if not written:
        return False
    breakpoints = _BREAKPOINTS.get(platform.machine(), (b"\xcc",))
    width = len(breakpoints[0])
    folder = procfs.PROC / str(pid)
    with (
        (folder / "mem").open("rb", buffering=0) as memory,
        (folder / f"map_files/{code.start:x}-{code.end:x}").open("rb", buffering=0) as file,
    ):
        for start, size in written:
            in_memory = os.pread(memory.fileno(), size, start)
            original = os.pread(file.fileno(), size, code.offset + start - code.start)
            if in_memory == original:
                continue
            for offset in range(0, len(original), width):
                instruction = in_memory[offset : offset + width]
                if instruction in breakpoints and instruction != original[offset : offset + width]:
                    return True
    return False
