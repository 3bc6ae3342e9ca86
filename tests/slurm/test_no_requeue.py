"""With `resume_or_fail`, a job of `sbatch --no-requeue` resumes or fails, and never starts from the top."""

from __future__ import annotations

import signal

import pytest

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]
TRAIN = "srun python3 count.py train"
CHOICE = "resume_or_fail: true"


def choose(site, **options):
    site.write_policy(more=CHOICE, **options)
    for node in site.nodes:
        rules = site.site.path(node, "/var/lib/cw-snapshot/slurm-rules")
        site.wait("the nodes know", lambda rules=rules: "once:main * * yes" in rules.read_text())


def preempted(site, script=TRAIN, *options):
    job = site.submit(script, "--no-requeue", *options)
    site.wait_counting(job, "train0")
    site.wait_adopted(f"{job}.0")
    assert site.slurm.facts(job)["Requeue"] == "0", "it has no snapshot yet"
    site.preempt(site.slurm.facts(job)["NodeList"])
    site.wait("it is requeued", lambda: site.slurm.state(job) == "PENDING")
    return job


def test_it_resumes_after_a_save_and_after_its_nodes_death(site):
    choose(site)
    job = preempted(site)
    site.restart(job)
    site.wait_counting(job, "train0")
    assert site.finish(job, "train") == ("COMPLETED", "0:0")
    choose(site, start_after="1s")
    other = site.submit("#SBATCH --no-requeue\nsrun python3 count.py other")
    site.wait("it is protected", lambda: site.reasons().get(other) == "")
    assert site.slurm.facts(other)["Requeue"] == "1"
    site.lose(site.slurm.facts(other)["NodeList"])
    site.restart(other)
    site.wait_counting(other, "other0")
    assert site.finish(other, "other") == ("COMPLETED", "0:0")
    assert (len(site.runs(job, "train0")), len(site.runs(other, "other0"))) == (1, 1)


@pytest.mark.every_case
@pytest.mark.parametrize("obstacle", ["command", "agent", "switch"])
def test_it_fails_in_place_of_a_start_from_the_top(site, obstacle):
    choose(site, wait=8)
    script = f"{TRAIN} {'$SLURM_RESTART_COUNT' * (obstacle == 'command')}\necho after"
    job = preempted(site, script, "--nodelist=n1")
    if obstacle == "agent":
        site.signal_unit("n1", "cw-snapshot-agent", signal.SIGKILL)
    if obstacle == "switch":
        site.type("cw-snapshot cluster protection off")
        site.wait_for_rules("main * * -")
    try:
        site.end_preemption()
        site.restart(job)
        assert site.finish(job)[0] in ("FAILED", "CANCELLED")
    finally:
        site.type("cw-snapshot cluster protection on")
    assert "The job does not start from the top" in site.output(job)
    assert (len(site.runs(job, "train0")), "after\n" in site.output(job)) == (1, False)


def test_a_job_that_may_be_requeued_after_all_is_left_alone(site):
    choose(site)
    job = site.submit(f"#SBATCH --no-requeue\n{TRAIN}", "--requeue")
    site.wait("it is judged", lambda: site.reasons().get(job) == "no-requeue")
    site.as_user("scontrol", "requeue", job)
    site.restart(job)
    site.wait("it starts from the top", lambda: len(site.runs(job, "train0")) == 2)
