"""No Slurm job fares worse than its twin, and "protected" is true (docs/internals/simulation.md)."""

import pytest

from tests.support.simulation.seeds import simulator
from tests.support.simulation.slurm.plan import FIRST_GANG_SEED
from tests.support.simulation.twins.hardware import FIRST_HARDWARE_SEED, FIRST_SEED_WITH_HEALING, FREE
from tests.support.simulation.twins.plan import FIRST_SEED_WITH_OVERLAPS, FIRST_SEED_WITH_ROWS
from tests.support.tiers.selection import in_merge_tier, in_release_tier

FAILED_ONCE = {
    127: "a SIGTERM stayed held for 10 s after the agent's death, beyond the grace time",
    149: "after a node's death, a stale snapshot won over a newer checkpoint",
    160: "a handler that needs all of KillWait had finished in the twin only by the model's whole seconds",
    326: "a batch script that had handled its SIGTERM kept its node until KillWait was over",
    407: "Slurm requeued a job whose exit was withheld, although it had submitted its successor",
    478: "a script was killed without its SIGTERM, since its agent was away when its handler was asked for",
    695: "a saved job's handler completed it, since the agent was away for 10 s",
    904: "an agent died just as the SIGTERM came, and the job's end was not counted",
    1063: "the driver asked for no cause, since the status had answered only after the job's new start",
    1071: "a batch script was preempted while no runner was alive, and that was not counted",
    1919: "a SIGTERM was held for a save that could not fit, since the saver had died with its agent",
    20002: "a power-down counted as the owner's requeue",
    20010: "so did a slurmd that was replaced without a boot",
    20012: "after a node's failure, a caught SIGTERM let a checkpoint win over a fresh snapshot",
    20018: "our requeue got the job held at MaxBatchRequeue",
    20027: "a resumed rank had lost its peer with a slurmd's container, and that counted as its own failure",
    20030: "Slurm did not answer at the SIGTERM of a node's failure, so the requeue was the owner's",
    20034: "only slurmd died, and the job finished twice",
    20035: "a job stayed held that had reached MaxBatchRequeue at a reboot",
    20043: "a job that was preempted while it waited for us stayed marked, and ran again after its end",
    20047: "a restore was interrupted, and the job started from the top in silence",
    20048: "the time that Slurm had needed to notice dead nodes made a fresh snapshot count as stale",
    20049: "a reboot had finished a step",
    20052: "rank 0 had no slurmd and so no signal, and its handler's exit finished the step",
    20074: "a failed `scontrol show config` left the mark that requeues a finished job",
    20113: "a step that had started after the notice withheld its exit until KillWait was over",
    20149: "the model took a successor's attempt for one on the nodes of its ended predecessor",
    20168: "the oracle asked the status to explain an owner's restart",
    20228: "a node had failed in the grace time, so the job stayed marked, and ran again after its end",
    20258: "the oracle knew of no SIGTERM, since KillWait had ended while its wrapper still asked",
    20275: "an agent died in a notice of 3 s, and the job's exit was withheld beyond that",
    20300: "the oracle knew of no resume, since a preemption had ended the job before its next step",
    20357: "the oracle allowed no late SIGTERM while Slurm's controller hung",
    20367: "the last SIGTERM had died with a tree whose restore was aborted, so the job kept its nodes",
    20387: "so it had with a tree that a save then killed",
    20616: "a resumed job was saved while it repeated work, and its later failure at that work stood",
    20630: "the model left a job COMPLETING for ever whose node had rebooted in that state",
    20711: "a resumed script had failed on trial in its grace time, and got no other start",
    20769: "one failed `scontrol requeue` let a preemption end a waiting job for good",
    20795: "the model killed a wrapper as a stray just as it started its rank",
    20797: "a handler's exit with 1, right after a resume, counted as the job's own failure",
    20835: "a step that had started after the notice was saved, and withheld its exit for all of KillWait",
    20849: "as 160, with a handler that requeues its job",
    20962: "the oracle took the count for a later snapshot for a second one of the first",
    21022: "the model let a job leave a dead node that was not down yet",
    21048: "the oracle missed the checkpoints that were aside at the job's end",
    21101: "a handler that needs all of its grace time was ended, and with it the job, as PREEMPTED",
    21356: "a batch script's SIGTERM had waited for a `scontrol show config` that hung",
    21395: "a handler had submitted a successor while Slurm did not answer, and we requeued the job too",
    21449: "the model took a script that had died before its first answer for a good launch",
    21500: "a notice of 3 s ended a job for good whose step was waiting, before the runner had seen it",
    21529: "saved work was given up for a script that had died while its agent waited for a dead node",
    21622: "a script that had outlived its slurmd started a second step in the next attempt",
    21785: "a job had waited for Slurm's answer through its grace time, and so ended as PREEMPTED",
    21793: "Slurm had not answered at a SIGTERM, so the exit of a step that was saved then failed its job",
}
"""Each seed that has failed, and what it has shown."""


@pytest.fixture(scope="module")
def run():
    with simulator() as run_seed:
        yield run_seed


@pytest.mark.parametrize("seed", [*range(4), *in_merge_tier(range(4, 7)), *in_release_tier(FAILED_ONCE)])
def test_seeds(run, seed: int) -> None:
    assert run(f"slurm:{seed}")["faults"]


@pytest.mark.parametrize("number", in_merge_tier(range(3)))
def test_seeds_with_a_file_of_results(run, number: int) -> None:
    assert run(f"slurm:{FIRST_SEED_WITH_ROWS + number}")["faults"]


@pytest.mark.parametrize("number", [*range(4), *in_merge_tier(range(4, 14))])
def test_seeds_with_overlapping_events(run, number: int) -> None:
    assert run(f"slurm:{FIRST_SEED_WITH_OVERLAPS + number}")["faults"]


@pytest.mark.parametrize("number", [0, *in_merge_tier(range(1, 7))])
def test_seeds_with_a_server_that_is_exchanged(run, number: int) -> None:
    assert run(f"slurm:{FIRST_GANG_SEED + number}")["faults"]


@pytest.mark.parametrize("number", in_merge_tier([*range(5), 24]))
def test_seeds_with_a_policy_that_heals(run, number: int) -> None:
    assert run(f"slurm:{FIRST_SEED_WITH_HEALING + number}")["faults"]


@pytest.mark.parametrize("number", [0, *in_merge_tier([2, 3, 4, 5, 11])])
def test_a_hardware_failure_costs_no_step(run, number: int) -> None:
    assert f"cost: {FREE}" in run(f"slurm:{FIRST_HARDWARE_SEED + number}")["faults"]


@pytest.mark.parametrize("number", in_merge_tier([6]))
def test_a_failed_gpu_costs_no_job_that_then_fails_at_its_resume(run, number: int) -> None:
    faults = run(f"slurm:{FIRST_HARDWARE_SEED + number}")["faults"]
    assert "cost: a start from the top as failed-repeating-work" in faults
