"""A fleet's takes on their own nodes, its storage budget, its off switch, and observing mode's report."""

from __future__ import annotations

import json
import signal

import pytest

from tests.support.lab.slurm_site import ADMIN

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(600)]


def snapshots(site):
    return {entry["snapshot"] for entry in json.loads(site.type("cw-snapshot list --json"))["snapshots"]}


@pytest.mark.slow
def test_a_jobs_node_takes_it_until_the_storage_budget_refuses(site):
    site.write_policy(start_after="1s", top="bandwidth: 1G")
    job = site.submit("srun -u python3 count.py train --api-key hunter2hunter2", "--nodelist=n1")
    site.wait("it is protected", lambda: site.reasons() == {job: ""})
    (by_policy,) = snapshots(site)
    (take,) = [
        op for op in json.loads(site.type("cw-snapshot status --all --json"))["operations"] if op["snapshot"]
    ]
    assert take["who"]["host"] == "n1"
    for command in ("ps", "list", f"show {by_policy}"):
        listed = site.type(f"cw-snapshot {command} --json")
        assert "<redacted>" in listed and "hunter2" not in listed

    site.take(f"{job}.0")
    site.write_policy(start_after="1s", top="bandwidth: 1G\nstorage_budget: 1M")
    site.wait(
        "its owner is refused",
        lambda: "takes of nobody (uid:65534) are refused" in site.type("cw-snapshot cluster status"),
    )
    later = site.submit("srun -u python3 count.py later", "--nodelist=n2")
    site.wait_adopted(f"{later}.0")
    site.wait_counting(later, "later0")
    assert len(snapshots(site)) == 2 and by_policy in snapshots(site)

    site.write_policy(start_after="1s", top="bandwidth: 1G")
    site.wait("both are protected", lambda: site.reasons() == {job: "", later: ""})
    assert "still run" in site.type("! cw-snapshot rm --owner nobody 2>&1")
    site.end_jobs()
    site.wait("they have ended", lambda: site.type("cw-snapshot rm --owner nobody --dry-run || true"))
    assert site.type("cw-snapshot rm --owner nobody").count("deleted") == 3
    assert "uid:65534 has no snapshots" in site.type("! cw-snapshot rm --owner nobody 2>&1")


@pytest.mark.slow
def test_the_status_reports_a_rejected_policy_file_until_it_is_corrected(site):
    site.write_policy()
    site.type("echo 'bandwidth: 1K' >>/etc/cw-snapshot/policy.yaml")
    site.wait("it warns", lambda: "'1K' is less than the minimum" in site.type("cw-snapshot cluster status"))
    site.write_policy()
    site.wait("the warning ends", lambda: "previous policies" not in site.type("cw-snapshot cluster status"))


@pytest.mark.slow
def test_the_switch_needs_no_runner_and_leaves_no_job_waiting(site):
    site.write_policy(wait=600)
    job = site.submit("srun -u python3 count.py train", "--nodelist=n1")
    site.take(f"{job}.0")
    site.preempt("n1")
    site.wait("it is saved", lambda: site.slurm.state(job) == "PENDING")
    site.keep_queued(job)
    site.end_preemption()
    site.signal_unit(ADMIN, "cw-snapshot-policy", signal.SIGKILL)
    repository = site.folder / "repo"
    away = repository.rename(site.folder / "away")
    try:
        site.restart(job)
        site.wait("its step waits", lambda: "cw-restorer" in site.type("ps -e -o comm", "n1"))
        assert "protection is off" in site.type("cw-snapshot cluster protection off")
        site.wait("it starts from the top", lambda: len(site.runs(job, "train0")) == 2, 60)
    finally:
        away.rename(repository)
    assert "has turned protection off" in site.output(job)

    site.type("systemctl enable --now cw-snapshot-policy")
    plain = site.submit("srun sh -c 'cat /proc/$PPID/comm; sleep 600'")
    site.wait("the status says why", lambda: site.reasons() == dict.fromkeys((job, plain), "switched-off"))
    site.wait("it is not wrapped", lambda: site.output(plain).split() == ["slurmstepd"])
    site.type("cw-snapshot cluster protection on")
    site.wait_for_rules("main * * 600\n")
    site.wait_adopted(site.submit("srun sleep 600") + ".0")


@pytest.mark.slow
def test_observing_reports_what_protection_needs_and_what_was_interrupted(site):
    site.write_policy(mode="observe")
    job = site.submit("srun sleep 600", "--nodelist=n1", "--gres=gpu:1")
    site.submit("srun sleep 600", "--nodelist=n2", "--no-requeue")
    site.wait(
        "its needs", lambda: "of bandwidth, and a grace time" in site.type("cw-snapshot cluster status")
    )
    assert "1 of 2 running jobs would be protected, with 1 of 1 GPUs" in site.type(
        "cw-snapshot cluster status"
    )
    site.preempt("n1")
    site.wait("it is preempted", lambda: site.slurm.state(job) != "RUNNING")
    site.wait("that is counted", lambda: site.status()["budgets"]["interruptions"]["jobs"] == 1, 180)
    assert site.status()["budgets"]["interruptions"]["gpu_seconds"] > 0
