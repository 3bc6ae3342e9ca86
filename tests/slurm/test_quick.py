"""The tests of the plugin that every change must pass: preemptions, and a node's death."""

from __future__ import annotations

import re

import pytest

from tests.support.lab.slurm_gangs import SERVED, requeue_by_preemption, submit_served, wait_for_members
from tests.support.lab.slurm_site import ADMIN
from tests.support.marked_secrets import MARK, VARIABLE, capturing, logs_in, marked

pytestmark = [pytest.mark.root, pytest.mark.lab]


@pytest.mark.quick("P15", "slurm-plugin")
def test_preempted_jobs_go_on_and_the_others_are_listed(site):
    # A job that ends as if by a person's signal gets no second start after its resume.
    steps = site.submit(
        "srun echo before\nsrun -n2 python3 count.py train | cat\nsrun -n1 echo after\nexit 130", "-N1", "-n2"
    )
    script = site.submit("word=$RANDOM; echo $word; python3 count.py plain; echo $word; kill -USR1 $$")
    opted_out = site.submit("srun sleep 600", "--snapshot=off", "--nodelist=n3", "--gres=gpu:1")
    site.wait_counting(steps, "train1")
    site.wait_counting(script, "plain0")
    assert {site.slurm.facts(job)["NodeList"] for job in (steps, script)} == {"n1"}
    urgent = site.preempt("n1")
    site.restart(steps, script)
    site.wait_counting(steps, "train1")
    site.wait_counting(script, "plain0")
    expected = {steps: "", script: "", opted_out: "opted-out", urgent: "not-selected"}
    site.wait("the status shows it", lambda: site.reasons() == expected)
    assert "2 of 4 running jobs are protected, with 0 of 1 GPUs" in site.type("cw-snapshot cluster status")

    assert site.finish(steps, "train") == ("FAILED", "130:0")
    assert site.finish(script, "plain") == ("FAILED", "0:10")
    for job, name in ((steps, "train0"), (steps, "train1"), (script, "plain0")):
        (numbers,) = site.runs(job, name)
        assert numbers == list(range(len(numbers)))
    assert site.output(steps).count("after") == 1
    lines = site.output(script).splitlines()
    assert lines[0] == lines[-1]
    assert "cw-" not in site.output(steps) + site.output(script)


@pytest.mark.quick("slurm-gangs")
def test_a_trainer_resumes_with_the_server_for_which_its_script_waits(site):
    job = submit_served(site, SERVED, "-N2")
    wait_for_members(site, job, "0, 1")
    requeue_by_preemption(site, job)
    site.wait_counting(job, "train0")
    assert site.finish(job, "train") == ("COMPLETED", "0:0")
    (numbers,) = site.runs(job, "train0")
    assert numbers == list(range(len(numbers)))
    assert len(site.runs(job, "serve0")) == 2, "the server starts once more, for the script"


def test_a_job_goes_on_from_its_snapshot_when_a_node_dies(site):
    job = site.submit(f"{VARIABLE}={MARK} srun python3 count.py train -p {MARK}", "--nodes=2", "--ntasks=2")
    ranks = ("train0", "train1")
    site.wait_counting(job, "train1")
    assert site.slurm.facts(job)["NodeList"] == "n[1-2]"
    site.wait_adopted(f"{job}.0")
    before_take = {rank: site.runs(job, rank)[0][-1] for rank in ranks}
    # Slurm's own answers, such as the batch script, are not encrypted.
    slurm_ports = re.findall(r"Port=(\d+)", (site.slurm.folder / "slurm.conf").read_text())
    with capturing(site.lab, {*map(int, slurm_ports)}) as traffic:
        site.take(f"{job}.0")
    assert traffic.bytes and not traffic.marked_packets
    page, report = site.folder / "page.html", site.folder / "report.tar.gz"
    site.type(f"cw-snapshot status-page --force --output {page}")
    site.type(f"cw-snapshot report latest --force --output {report}")
    after_take = {rank: site.runs(job, rank)[0][-1] for rank in ranks}
    for rank in ranks:  # work that the death loses
        site.wait_counting(job, rank)

    site.lose("n1")  # with the batch script and srun
    site.restart(job)
    site.slurm.wait_state(job, "RUNNING")
    for rank in ranks:
        site.wait_counting(job, rank)
    assert site.slurm.facts(job)["NodeList"] == "n[2-3]"
    assert site.finish(job, "train") == ("COMPLETED", "0:0")
    for rank in ranks:
        runs = site.runs(job, rank)
        assert len(runs) == 1, f"{rank} has started from the top"
        numbers = runs[0]
        died_at = next(place for place, number in enumerate(numbers) if number != place)
        resumed_at = numbers[died_at]
        assert before_take[rank] < resumed_at <= after_take[rank] + 1
        assert numbers[died_at:] == list(range(resumed_at, numbers[-1] + 1))
    assert "cw-" not in site.output(job)

    # The secret in its arguments and variables has stayed with root and its owner (P8).
    states = [site.site.path(machine, "/var/lib/cw-snapshot") for machine in (ADMIN, "n2", "n3")]
    assert not marked([page, report, *logs_in(*states), *site.site.folder.glob("*/cw-snapshot-*.log")])
    assert not marked(site.site.path(ADMIN, "/var/lib").rglob("*.wal"))
