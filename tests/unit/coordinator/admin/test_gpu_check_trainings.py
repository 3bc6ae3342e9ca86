"""gpu-check judges a restore by what the restored job prints, and not by what its kill has caused."""

import pytest

from cw_snapshot.coordinator.admin.gpu_check.trainings import MORE, StepFailedError, Training, Trainings

TRAINING = Training("nodes", ["train"], nodes=("n1", "n2"))
WRONG_SUM = "FAILED on rank 1: wrong sum at step 9\n"
TRACEBACK = "Traceback (most recent call last):\n"


class ScriptedJob(Trainings):
    """A job of two trees, whose second tree prints a given text at a given command."""

    def __init__(self, folder):
        super().__init__(folder, folder / "cluster.yaml")
        self.logs = ["", ""]
        self.prints_at = {}
        self.runs = False

    def command(self, subcommand, *arguments, may_fail=False):
        self.runs = {"run": True, "restore": True, "stop": False}.get(subcommand, self.runs)
        self.logs[1] += self.prints_at.get(subcommand, "")
        if self.runs:
            self.logs = [log + f"{rank} 1 right\n" * MORE for rank, log in enumerate(self.logs)]
        return {"trees": [{"output": log} for log in self.logs]}


@pytest.fixture
def job(tmp_path):
    job = ScriptedJob(tmp_path)
    job.use(TRAINING)
    job._snapshot = "taken"
    return job


@pytest.mark.parametrize("error", [WRONG_SUM, TRACEBACK])
def test_a_rank_that_outlives_its_peers_in_the_kill_fails_no_restore(job, error):
    job.prints_at = {"stop": error}
    job.restore(TRAINING, {})
    job.restore(TRAINING, {})
    assert error not in job.output()
    (evidence,) = job.evidence.glob("*.log")
    assert evidence.read_text().count(error) == 2


def test_the_same_error_after_the_restore_fails_it(job):
    job.prints_at = {"stop": WRONG_SUM, "restore": WRONG_SUM}
    with pytest.raises(StepFailedError, match="rank 1: wrong sum"):
        job.restore(TRAINING, {})


def test_an_error_before_the_kill_is_still_reported(job):
    job.logs[1] += WRONG_SUM
    with pytest.raises(StepFailedError, match="rank 1: wrong sum"):
        job.restore(TRAINING, {})
