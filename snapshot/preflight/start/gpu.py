"""Checks, when a job starts with `--gpu`, for anything that would refuse its takes or break its restores."""

from __future__ import annotations

import os
from collections.abc import Iterator

from cw_snapshot.snapshot.findings import Finding, Severity, refusals
from cw_snapshot.snapshot.gpu.access import may_open
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.gpu.environment import NEEDED, why_no_preload
from cw_snapshot.snapshot.gpu.inventory import NoInventoryError
from cw_snapshot.snapshot.preflight.gpu import driver_findings, gpu_findings, nccl_settings
from cw_snapshot.snapshot.preflight.start.facts import StartFacts
from cw_snapshot.snapshot.reasons import advice_of, cause_of

_UNSET = "leave that variable unset, so that --gpu sets it"
_RAS = "NCCL_RAS_ENABLE"


def findings(start: StartFacts) -> Iterator[Finding]:
    environment = start.environment
    yield from nccl_settings.check_environment(environment)
    if environment.get(_RAS) != NEEDED[_RAS]:
        what = "NCCL's RAS thread will outlive the communicators, so a job with NCCL can't be taken"
        yield Finding("nccl", Severity.REFUSAL, what, f"{_RAS} is {environment.get(_RAS) or 'unset'}", _UNSET)
    yield from nccl_settings.start_findings(environment)
    if start.restored:  # it brings its libraries, and the restore checks the driver and the GPUs
        return
    why = why_no_preload()
    if why:
        what = "libcwnccl.so can't be preloaded, so a job with NCCL can't be taken"
        yield Finding("no-preload", Severity.REFUSAL, what, cause_of(why), advice_of(why))
    driver_refusals = list(gpu_findings.check_driver())
    if driver_refusals:
        yield from driver_refusals
    else:
        yield from _check_gpus(start)


def _check_gpus(start: StartFacts) -> Iterator[Finding]:
    """Yield a refusal if a starting job will use a partitioned GPU (MIG) or the Multi-Process Service (MPS),
    with which NVIDIA's driver can't checkpoint it. The job uses no GPU yet, so we refuse only if all its GPUs
    are partitioned, or its environment selects MIG or MPS. Unhealthy GPUs are judged alike.
    """
    pid = start.placeholder or os.getpid()
    environment = start.environment
    try:
        gpus = may_open([pid], CudaBackend.inventory())
    except NoInventoryError as error:
        yield Finding(error.code, Severity.REFUSAL, error.message, fix=error.fix)
        return
    visible_devices = environment.get("CUDA_VISIBLE_DEVICES", "").split(",")
    unhealthy = [gpu for gpu in gpus if gpu.failure and not gpu.mig]  # MIG may hide a GPU's memory too
    all_are_unhealthy = bool(unhealthy) and unhealthy == gpus
    selects_unhealthy = any(gpu.uuid and gpu.uuid in visible_devices for gpu in unhealthy)
    if all_are_unhealthy or selects_unhealthy:
        what = "the job gets an unhealthy GPU, whose memory the driver can't save"
        evidence = "; ".join(gpu.describe_failure() for gpu in unhealthy)
        fix = "give the job other GPUs, or reset that GPU"
        yield Finding(driver_findings.UNHEALTHY_CODE, Severity.REFUSAL, what, evidence, fix)
    if all(gpu.mig for gpu in gpus) or "MIG-" in environment.get("CUDA_VISIBLE_DEVICES", ""):
        yield from refusals(gpu_findings.findings((), gpus))
    server = gpu_findings.mps_server([pid]) if "CUDA_MPS_PIPE_DIRECTORY" in environment else None
    if server:
        what = "the job is set up for MPS, and the driver can't checkpoint its clients"
        evidence = f"CUDA_MPS_PIPE_DIRECTORY is set, pid {server} (nvidia-cuda-mps)"
        yield Finding("gpu-mps", Severity.REFUSAL, what, evidence, "give the job whole GPUs, without MPS")
