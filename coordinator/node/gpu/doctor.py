"""What `doctor` reports of this node's GPUs, driver, RDMA devices and stored verdicts."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.gpu.machine import counted, this_machine
from cw_snapshot.coordinator.node.gpu.stored_verdicts import THIS_NODE, holding_here, verdict_files
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu import inventory, rdma
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT


def findings(settings: Settings) -> Iterator[Finding]:
    """Yield the findings about this node's GPUs; none on a node without NVIDIA's driver."""
    if not (inventory.DRIVER.exists() or shutil.which("nvidia-smi")):
        return
    try:
        machine = this_machine()
        failures = [gpu.describe_failure() for gpu in inventory.read() if gpu.failure]
    except inventory.NoInventoryError as error:
        yield Finding("gpu-devices", Severity.WARNING, error.message, fix=error.fix)
        return
    what = f"GPUs: {counted(machine['gpus'])}, with driver {machine['driver']}"
    domain = inventory.nvlink_domain()
    what += f", in the NVLink domain {domain}" if domain else ""
    if failures:
        yield Finding("gpu-devices", Severity.WARNING, what, "; ".join(failures), "reset the unhealthy GPUs")
    else:
        yield Finding("gpu-devices", Severity.OK, what)
    ports = rdma.ports(ROOT)
    names = "sysfs does not name them" if ports is None else ", ".join(map(str, ports))
    yield Finding("rdma-devices", Severity.OK, f"RDMA devices: {names or 'none'}")
    if os.geteuid() == 0:  # only root can read the state folder
        yield from _verdict_findings(settings)


def _verdict_findings(settings: Settings) -> Iterator[Finding]:
    node_verdicts = holding_here(settings)
    for verdict in node_verdicts["verdicts"]:
        what = f"the stored verdict of {verdict['checked']} for NCCL {verdict['nccl']} has passed: "
        yield Finding("gpu-verdict", Severity.OK, what + (", ".join(verdict["passed"]) or "nothing"))
    if node_verdicts["verdicts"]:
        return
    why = f"{THIS_NODE} {node_verdicts['why_none']}"
    paths = verdict_files(settings)
    if paths:
        what = "the stored verdict of `gpu-check` does not hold, so new jobs recreate their communicators"
        what += ", and this node may be no spare for others"
        fix = f"run `cw-snapshot gpu-check` and store its verdict; or remove {paths[0].parent}"
        yield Finding("gpu-verdict", Severity.WARNING, what, why, fix)
    else:
        yield Finding("gpu-verdict", Severity.OK, f"{why}; with one, takes may pause for less time")
