"""Steps that run at one time are saved at one instant, and resume together or not at all."""

# ruff: noqa: E501 (batch scripts)
from __future__ import annotations

import re

import pytest

from tests.support.lab.slurm_gangs import SERVED, requeue_by_preemption, submit_served, wait_for_members

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]
ONE_NODE = "srun --overlap -n1"


def our_lines(site, job):
    return re.findall(r"(?m)^cw-snapshot: (.*)", site.output_without_file_notes(job))


def starts(site, job, *names):
    for name in names:
        site.wait_counting(job, name)
    return [len(site.runs(job, name)) for name in names]


def test_a_script_that_waits_for_a_file_resumes_after_its_nodes_death(site):
    site.write_policy(start_after="1s")
    script = f"""
        rm -f ready
        {ONE_NODE} python3 served.py serve all ready &
        until [ -e ready ]; do sleep 0.3; done
        {ONE_NODE} true
        {ONE_NODE} python3 served.py train $(hostname)
    """
    job = submit_served(site, script, "-N1")
    wait_for_members(site, job, "0, 2")
    site.wait("it has a snapshot", lambda: ": took " in site.runner_log.rpartition("has the steps")[2])
    site.lose(site.slurm.facts(job)["NodeList"])
    site.restart(job)
    assert starts(site, job, "train0") == [1]
    assert (site.finish(job, "train"), our_lines(site, job)) == (("COMPLETED", "0:0"), [])


def test_the_others_stay_protected_when_a_resumed_member_finishes(site):
    names = ("first", "second", "third")
    job = site.submit(
        f"for name in {' '.join(names)}; do {ONE_NODE} python3 count.py $name & sleep 1; done; wait"
    )
    wait_for_members(site, job, "0, 1, 2")
    requeue_by_preemption(site, job)
    assert starts(site, job, "first0", "second0", "third0") == [1, 1, 1]
    (site.home / "first.end").touch()
    wait_for_members(site, job, "1, 2")
    site.end_preemption()
    requeue_by_preemption(site, job)
    assert starts(site, job, "second0", "third0") == [1, 1]
    assert site.finish(job, *names) == ("COMPLETED", "0:0")
    assert site.runs(job, "third0") == [list(range(len(site.runs(job, "third0")[0])))]


def test_a_changed_file_releases_the_trainer_and_spares_the_fresh_server(site):
    job = submit_served(site, f"echo $SLURM_RESTART_COUNT >settings.yaml{SERVED}", "-N2")
    wait_for_members(site, job, "0, 1")
    requeue_by_preemption(site, job)
    assert starts(site, job, "train0") == [2]
    (line,) = our_lines(site, job)
    assert "settings.yaml" in line
    assert (len(site.runs(job, "serve0")), site.slurm.facts(job)["Restarts"]) == (2, "1")
    assert site.finish(job, "train") == ("COMPLETED", "0:0")


def test_a_trainer_with_another_command_starts_all_from_the_top(site):
    script = f"{ONE_NODE} python3 count.py other &\n{ONE_NODE} python3 count.py train $SLURM_RESTART_COUNT"
    job = site.submit(script)
    site.wait("it has a gang", lambda: f"{job}.0: has the steps" in site.runner_log)
    requeue_by_preemption(site, job)
    assert starts(site, job, "train0", "other0") == [2, 2]
    site.wait("it says so", lambda: our_lines(site, job))
    assert len(our_lines(site, job)) == 1


@pytest.mark.parametrize(
    ("script", "evidence"),
    [
        (
            f"{ONE_NODE} python3 served.py serve ./socket &\nsleep 6; {ONE_NODE} python3 served.py train ./socket",
            "steps 0 and 1 share a unix socket",
        ),
        (
            f"python3 served.py serve all &\nsleep 6; {ONE_NODE} python3 served.py train $(hostname)",
            "batch script runs a server",
        ),
    ],
    ids=["unix", "script"],
)
def test_what_cannot_be_saved_together_is_refused_with_its_evidence(site, script, evidence):
    job = submit_served(site, script)
    site.wait("it is refused", lambda: site.reasons().get(job) == "steps-talk")
    (listed,) = site.status()["fleet"]["jobs"]
    assert evidence in listed["evidence"]
    assert "ray symmetric-run" in listed["fix"]


def test_a_new_job_resumes_a_gang(site):
    job = submit_served(site, SERVED, "-N2")
    wait_for_members(site, job, "0, 1")
    site.take(f"{job}.0")
    site.slurm.run("scancel", job)
    site.command_to_resume(job)
    again = site.submit(SERVED, "-N2", f"--snapshot-from={job}")
    site.wait_counting(again, "train0")
    assert site.runs(again, "train0")[0][0] > 0
    assert site.finish(again, "train") == ("COMPLETED", "0:0")
