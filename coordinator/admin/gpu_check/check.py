"""One run of the check, from its options to its report."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from cw_snapshot.coordinator.admin.gpu_check import questions
from cw_snapshot.coordinator.admin.gpu_check.stack_steps import StackSteps
from cw_snapshot.coordinator.admin.gpu_check.step_runner import GpuCheckOptions, StepRunner
from cw_snapshot.coordinator.admin.gpu_check.steps import DriverSteps
from cw_snapshot.coordinator.admin.gpu_check.trainings import Trainings
from cw_snapshot.coordinator.admin.gpu_check.verdicts import GpuCheckReport, LateError, Verdicts, limited
from cw_snapshot.coordinator.records.directory import require_root
from cw_snapshot.errors import CwError, ExitCode


class NoGpuDriverError(CwError):
    """nvidia-smi was not found, so the check can't query the GPU driver.

    Fix: run the check on a machine with NVIDIA's driver, with nvidia-smi on root's PATH. Give a container the
    GPUs, as with `--gpus all`.
    """

    code = "no-gpu-driver"
    exit_code = ExitCode.REFUSED


def run_check(options: GpuCheckOptions, render: Callable[[GpuCheckReport], bytes]) -> GpuCheckReport:
    """Run the steps, and write the archive. SIGINT, SIGTERM and SIGHUP end the check with a partial report.

    :param render: makes the page for the archive.
    :raises NoGpuDriverError: nvidia-smi is missing.
    """
    require_root()
    if not shutil.which("nvidia-smi"):
        raise NoGpuDriverError()
    # Let these signals raise KeyboardInterrupt too, unless they are ignored, as under nohup.
    for signal_number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(signal_number) is signal.SIG_DFL:
            signal.signal(signal_number, signal.default_int_handler)

    with TemporaryDirectory(prefix="cw-gpu-check-", dir=options.work or "/var/tmp") as folder:
        jobs = Trainings(Path(folder), options.cluster)
        report = GpuCheckReport(questions.chosen(options.only))
        verdicts = Verdicts(report, jobs.evidence, options.archive, partial(render, report))
        try:
            with suppress(KeyboardInterrupt):
                _run_groups(options, jobs, verdicts)
                report.complete = True
        finally:
            # A job that hangs in the driver may never end. The verdicts must be written anyway.
            with suppress(LateError), limited(options.limit):
                jobs.stop()
            verdicts.write()
    return report


def _run_groups(options: GpuCheckOptions, jobs: Trainings, verdicts: Verdicts) -> None:
    runner = StepRunner(options, jobs, verdicts)
    groups = DriverSteps(runner).groups() | StackSteps(runner).groups()
    for group in verdicts.report.groups:
        verdicts.group = group
        groups[group]()
