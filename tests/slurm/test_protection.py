"""That "protected" is true (P16), in the views of the administrator and of a job's owner."""

from __future__ import annotations

import json
import os
import shutil
import signal
from contextlib import suppress
from tempfile import NamedTemporaryFile

import pytest

from tests.support.lab.slurm_site import OTHER_USER, USER, slurm_site

pytestmark = [pytest.mark.root, pytest.mark.lab]
SOCKETS = """
import socket, sys, time
role, port = sys.argv[1], 20000 + int(sys.argv[2]) % 10000
if role == "client":
    while (held := socket.socket()).connect_ex(("127.0.0.1", port)):
        time.sleep(0.2)
else:
    listener = socket.create_server(("", port), reuse_port=True)
    held = listener.accept()
time.sleep(600)
"""
HANDLER = "srun python3 -c 'import signal, time; signal.signal(15, print); time.sleep(600)'"


@pytest.fixture(scope="module")
def shared_site():
    """With a key that only `start-cluster` brings to the nodes. Without it, they would protect no job."""
    with slurm_site(3, is_encrypted=True) as made:
        yield made


@pytest.fixture
def large_temporary_file():
    """It is in /run, since each job has its own /tmp and /dev/shm, which start empty."""
    with NamedTemporaryFile(dir="/run") as file:
        file.truncate(65 << 20)
        os.fchmod(file.fileno(), 0o644)
        yield file.name


def wait_for_reasons(site, expected):
    with suppress(AssertionError):
        site.wait("all are judged", lambda: site.reasons() == expected, 90)
    assert site.reasons() == expected


def own_jobs(site, user):
    document = json.loads(site.as_owner("cluster status --json", user, "n3").stdout)
    return {job["id"]: job["code"] for job in document["fleet"]["jobs"]}


@pytest.mark.quick("P16")
def test_only_jobs_that_would_resume_are_protected_and_each_owner_sees_only_their_own(
    site, large_temporary_file
):
    site.write_policy(start_after="1s")
    (site.home / "sockets.py").write_text(SOCKETS)
    run = "python3 sockets.py {} $SLURM_JOB_ID".format
    healthy = site.submit(HANDLER, "--nodelist=n1")
    steps = f"{run('server')} &\nsrun -n1 {run('client')}"
    talking = site.submit(steps, "--nodelist=n1")
    node_bound = site.submit(f"srun sh -c 'exec sleep 600 9<{large_temporary_file}'", "--nodelist=n3")
    colliding = site.submit(f"srun {run('server')}", "--nodelist=n2", "-n2", user=OTHER_USER)
    of_user = {healthy: "", talking: "steps-talk", node_bound: "not-restorable"}
    wait_for_reasons(site, of_user | {colliding: "not-restorable"})
    assert own_jobs(site, USER) == of_user
    assert own_jobs(site, OTHER_USER) == {colliding: "not-restorable"}

    status = site.status()
    job = status["fleet"]["jobs"][0]
    assert (job["has_fresh_snapshot"], job["saved_at_notice"], job["grace_seconds"]) == (True, True, 120)
    assert job["needed_grace_seconds"] >= 20
    assert [risk["id"] for risk in status["jobs"] if risk["level"] == "safe"] == job["job_ids"]
    assert status["warnings"] == []

    # A save that a restore would refuse is no save, and is counted.
    site.preempt("n2")
    (setback,) = site.wait("the status says why", lambda: site.status()["setbacks"])
    assert (setback["job"], setback["outcome"]) == (f"slurm-test-{colliding}.0", "not-saved")
    outcomes = json.loads(site.type("cw-snapshot cluster savings --json"))["outcomes"]
    assert {"outcome": "not-saved", "cause": "take-failed", "count": 1} in outcomes


@pytest.mark.slow
def test_a_job_that_keeps_changing_a_closed_file_is_shown_with_it(site):
    def submit(name, script, *options):
        folder = site.home / name
        folder.mkdir()
        shutil.chown(folder, USER)
        return site.submit(script, f"--chdir={folder}", *options)

    site.write_policy(start_after="5s")
    loop = "while :; do echo row {}; sleep 0.2; done".format
    appends = f"srun bash -c '{loop('>>rows.csv')}'"
    closed = submit("closed", appends, "--nodelist=n1")
    declared = submit("declared", f"CW_HARMLESS_FILES='*.csv' {appends}", "--nodelist=n1")
    # Only the first tree lists the folder. It sees the second one's open file, and Slurm's output.
    holds = f"srun bash -c 'echo >config.json; exec 9>rank-$SLURM_PROCID.csv; {loop('>&9; echo step')}'"
    healthy = submit("healthy", holds, "--nodelist=n[2-3]", "-N2", "--output=output-%j.txt")
    expected = {closed: "changing-files", declared: "", healthy: ""}
    wait_for_reasons(site, expected)
    assert own_jobs(site, USER) == expected

    (job,) = (job for job in site.status()["fleet"]["jobs"] if job["id"] == closed)
    assert job["saved_at_notice"] and "closed/rows.csv" in job["evidence"]
    warned = site.type(f"cw-snapshot take slurm-test-{closed}.0 2>&1")
    assert "closed/rows.csv" in warned and "CW_HARMLESS_FILES" in warned
    assert "warning" not in site.type(f"cw-snapshot take slurm-test-{healthy}.0 2>&1")


@pytest.mark.slow
def test_a_node_that_cannot_open_the_repository_protects_no_job(site):
    variables = site.site.path("n2", "/etc/cw-snapshot/agent.env")
    before = variables.read_text()

    def restart_agent(text):
        variables.write_text(text)
        site.signal_unit("n2", "cw-snapshot-agent", signal.SIGKILL)
        site.type("sleep 1; systemctl enable --now cw-snapshot-agent", "n2")

    site.write_policy(start_after="1s")
    try:
        restart_agent(f"{before}\nCW_SNAPSHOT_KEY_FILE=/etc/cw-snapshot/forgotten.key\n")
        site.wait("the status warns", lambda: "forgotten.key" in str(site.status()["warnings"]))
        job = site.submit("srun sleep 600", "--nodelist=n2")
        wait_for_reasons(site, {job: "node-cannot-read"})
        assert f"slurm-test-{job}.0" not in site.runner_log, "it must run as it would without us"
    finally:
        restart_agent(before)
    wait_for_reasons(site, {job: ""})


@pytest.mark.slow
def test_a_regular_snapshot_that_lacks_temporary_files_is_not_resumed(site):
    site.write_policy(start_after="1s")
    step = "export TMPDIR=$(mktemp -d); touch $TMPDIR/{1..5000}; python3 count.py train"
    job = site.submit(f"srun bash -c '{step}'", "-N1")
    site.wait_counting(job, "train0")
    wait_for_reasons(site, {job: "not-restorable"})
    assert "lacks temporary files" in str(site.status()["fleet"]["jobs"])
    site.lose(site.slurm.facts(job)["NodeList"])
    site.restart(job)
    site.wait("it starts from the top", lambda: len(site.runs(job, "train0")) == 2)
    assert "is incomplete" in site.output(job) and "To go back" not in site.output(job)
