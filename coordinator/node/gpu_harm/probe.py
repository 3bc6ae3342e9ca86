"""Takes the GPU state of a small program of our own and gives it back, after a take has ended a job.

    python -I -m cw_snapshot.coordinator.node.gpu_harm.probe GPU KIND

If that ends the program too, the driver is at fault, and everybody's takes stop. A probe that passes proves
nothing, since drivers are reported to crash only some programs.
"""

from __future__ import annotations

import logging
import os
import select
import signal
import sys
from datetime import timedelta
from pathlib import Path

from cw_snapshot._system.launcher import NULL, PIPE, HelperProcess, python_module
from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps
from cw_snapshot.coordinator.protocol.lifecycle.gpu_drivers import GpuHarm
from cw_snapshot.coordinator.records.gpu_drivers import change_driver, key_of
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.gpu.backend import GpuLostError, GpuStepFailedError
from cw_snapshot.snapshot.gpu.cuda import CudaBackend

_log = logging.getLogger("cw_snapshot.coordinator.node.gpu_harm.probe")
_PROGRAM = "cw_snapshot.coordinator.admin.gpu_check.programs.gpu_job"
_STEP = timedelta(seconds=30)
_LIMIT_SECONDS = 120
"""The harmed job's requeue waits for the probe, so that ends by itself even if the driver hangs."""


def harm_to_program(gpu: str) -> str:
    """Return how a take ends the program; "" if it does not, or if the program does not run here."""
    environment = {**os.environ, "CUDA_VISIBLE_DEVICES": gpu}
    command = python_module(_PROGRAM, "--mib", 2)
    with HelperProcess("probe's program", command, stdio=(NULL, PIPE, NULL), env=environment) as program:
        try:
            has_output, _, _ = select.select([program.stdout], [], [], _STEP.total_seconds())
            if not (has_output and program.stdout.readline()):
                _log.info("the probe's program does not run on %s", gpu)
                return ""
            return _take_and_resume(program.pid)
        finally:
            program.kill()


def _take_and_resume(pid: int) -> str:
    driver = CudaBackend([pid], Path(os.devnull))
    try:
        with dropping(GpuStepFailedError):  # harmless, if the state then comes back
            driver.prepare(_STEP)
            driver.lock(_STEP)
            driver.checkpoint(_STEP)
        driver.unlock(_STEP)
    except GpuLostError as error:
        return error.message
    finally:
        driver.end()
    return ""


def main(gpu: str, kind: str) -> None:
    store = open_store(load_settings(os.environ, {}))
    # All nodes of a large job may have been harmed at once, and one probe is enough.
    with store.hold(key_of(kind, "probe")):
        if change_driver(store, kind, lambda record: record).confirmation:
            return
        evidence = harm_to_program(gpu)
        _log.warning("the probe of %s: %s", kind, evidence or "no harm was seen")
        if evidence:
            harm = GpuHarm("our probe", os.uname().nodename, runtime.time(), evidence)
            change_driver(store, kind, lambda record: record.confirmed_by(harm))


if __name__ == "__main__":
    forbid_core_dumps()
    set_up_logging("gpu-probe")
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(_LIMIT_SECONDS)
    try:
        main(*sys.argv[1:])
    except CwError as failure:
        _log.info("no probe was made: %s", failure.message)
