"""The steps that take a training with tensor parallelism, FSDP2, an all-to-all, sends and a `dcp.save`.

They set no variable of NCCL, so it uses PXN and multi-node NVLink wherever it would for the users' jobs.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from cw_snapshot.coordinator.admin.gpu_check.questions import Facts
from cw_snapshot.coordinator.admin.gpu_check.step_runner import PROGRAMS, StepRunner
from cw_snapshot.coordinator.admin.gpu_check.trainings import Training
from cw_snapshot.coordinator.admin.gpu_check.verdicts import StepFailedError, limited

_NAP_SECONDS = "0.05"


def run(runner: StepRunner) -> None:
    for place, nodes in (("all GPUs", None), ("several nodes", runner.options.nodes)):
        work = partial(take_and_compare, runner, nodes, ("--gpu",), runner.jobs.take)
        runner.do(f"parallel training on {place}", work, lacking(runner, nodes))


def lacking(runner: StepRunner, nodes: Sequence[str] | None) -> str:
    """Return why the training can't run on these nodes, or with None on this machine; empty if it can."""
    if nodes is None:
        return runner.no_torch if runner.gpu_count > 1 else "needs two GPUs"
    return runner.no_torch if len(nodes) > 1 else "needs two nodes in --nodes"


def take_and_compare(
    runner: StepRunner,
    nodes: Sequence[str] | None,
    run_options: Sequence[str],
    take: Callable[[Training, Facts], None],
    facts: Facts,
) -> None:
    """Take, kill and restore the training. Then repeat its steps without takes, and compare the losses.

    The take, the restore and the repetition each get the whole time limit of a step.
    """
    jobs = runner.jobs
    folder = jobs.scratch(f"parallel-{secrets.token_hex(3)}")
    # Without -u, NCCL's log comes in blocks, which would cut a line with a loss.
    program = [runner.torch_python, "-Bu", str(PROGRAMS / "parallel_training.py"), str(folder)]
    training = Training(
        "parallel", [*program, _NAP_SECONDS], runner.gpu_count, nodes or (), run_options=run_options
    )
    take(training, facts)
    losses = set(jobs.goes_on(1))
    with limited(runner.options.limit):
        jobs.restore(training, facts)
        losses.update(jobs.goes_on(1))
    facts["steps"] = max(int(step) for _, step, _ in losses)
    with limited(runner.options.limit):
        # With the same options: without `--gpu`, NVLS would sum in another order.
        jobs.use(replace(training, command=[*program, "0"]))
        wrong_losses = sorted(losses - set(jobs.goes_on(facts["steps"])))
    if wrong_losses:
        raise StepFailedError(
            f"{len(wrong_losses)} losses differ from those of an undisturbed run: {wrong_losses[:3]}"
        )
