"""The steps of the check that try `--between-steps`, with which a take waits for the end of a training step.

They measure how much pause and data that saves, and check that it changes no loss.

`runner.do` runs one step of the check, and passes it a dict `facts` for its measurements. Everywhere else in
this file, a step is a training step. A take's "cut" is the point at which it stops the training.
"""

from __future__ import annotations

from dataclasses import replace

from cw_snapshot.coordinator.admin.gpu_check.questions import Facts
from cw_snapshot.coordinator.admin.gpu_check.step_runner import EXPANDABLE, PROGRAMS, StepRunner
from cw_snapshot.coordinator.admin.gpu_check.trainings import Training, Trainings
from cw_snapshot.coordinator.admin.gpu_check.verdicts import StepFailedError
from cw_snapshot.snapshot.findings import BETWEEN_STEPS

_MODELS = {8192: (1024, 4, 32), 1024: (512, 4, 8), 0: (64, 1, 1)}
"""The transformer's width, layers and sequences, by the MiB that the check's largest job may have."""
_NAP_SECONDS = "0.05"


def run(runner: StepRunner) -> None:
    # The largest model that fits.
    sizes = next(sizes for mib, sizes in _MODELS.items() if runner.mib >= mib)
    program = [runner.torch_python, "-B", str(PROGRAMS / "gpu_transformer.py"), *map(str, sizes)]
    for title, settings in (("between steps", ()), ("between steps, expandable segments", EXPANDABLE)):
        trial = _CutTrial(runner.jobs, ["env", *settings, *program])
        runner.do(f"{title}: both takes", trial.take_both_ways, runner.no_torch)
        runner.do(f"{title}: kill and restore", trial.restore, runner.no_torch)
        runner.do(f"{title}: equal losses", trial.compare_losses, runner.no_torch)


class _CutTrial:
    """Takes one training within a step and between two steps, restores it, and compares its losses."""

    def __init__(self, jobs: Trainings, program: list[str]) -> None:
        self._jobs = jobs
        self._program = program
        self._training = Training("steps", [*program, _NAP_SECONDS], run_options=("--gpu", "--between-steps"))
        self._losses: set[tuple[str, str, str]] = set()
        """(rank, step, loss) of each step of the job that is taken. `goes_on` reads them from its log."""

    def take_both_ways(self, facts: Facts) -> None:
        within: Facts = facts.setdefault("within", {})
        between: Facts = facts.setdefault("between", {})
        # A take that may not wait for the step's end stops the job within the step.
        with self._jobs.behind(("env", "CW_SNAPSHOT_STEP_WAIT=0")):
            self._jobs.take(self._training, within)
        self._jobs.take(self._training, between)
        self._losses.update(self._jobs.goes_on(1))

        cuts = [finding for finding in between["findings"] if finding["code"].startswith("cut-")]
        if [cut["code"] for cut in cuts] != [BETWEEN_STEPS]:
            raise StepFailedError(f"the take did not cut between steps: {[cut['evidence'] for cut in cuts]}")
        for take_facts in (within, between):
            take_facts["bytes"] = take_facts["pages"]["seen_bytes"] - take_facts["pages"]["zero_bytes"]
        facts["pause_ratio"] = round(between["pause_seconds"] / within["pause_seconds"], 3)
        facts["bytes_ratio"] = round(between["bytes"] / within["bytes"], 3)
        facts["result"] = (
            f"paused for {between['pause_seconds']:.1f} s instead of {within['pause_seconds']:.1f} s, "
            f"with {between['bytes'] >> 20} MiB instead of {within['bytes'] >> 20} MiB"
        )

    def restore(self, facts: Facts) -> None:
        self._jobs.restore(self._training, facts)
        self._losses.update(self._jobs.goes_on(1))

    def compare_losses(self, facts: Facts) -> None:
        """Repeat the steps in a job that has no takes, no hook and no library of ours."""
        if not self._losses:
            raise StepFailedError("no job was taken")
        facts["steps"] = max(int(step) for _, step, _ in self._losses)
        self._jobs.use(replace(self._training, command=[*self._program, "0"], run_options=()))
        wrong_losses = sorted(self._losses - set(self._jobs.goes_on(facts["steps"])))
        if wrong_losses:
            raise StepFailedError(
                f"{len(wrong_losses)} losses differ from those of an undisturbed run: {wrong_losses[:3]}"
            )
