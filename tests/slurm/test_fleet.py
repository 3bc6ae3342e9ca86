"""What the administrator sees of all jobs, and what becomes of their snapshots."""

from __future__ import annotations

import json
import re
import signal
import sys
import time
from contextlib import suppress

import pytest

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]
REASONS = {
    # It comes first, since Slurm fills one node after the other, and would leave it only one.
    "between-steps": "#SBATCH --nodes=2\nsleep 600\nsrun true",
    "": "#SBATCH --signal=USR1@60\nsrun sleep 600",
    "no-requeue": "#SBATCH --no-requeue\nsrun sleep 600",
    "opted-out": "srun --snapshot=off sleep 600",
    "mpi": "srun --mpi=pmi2 sleep 600",
    "input": "srun sleep 600 <count.py",
    "output": "srun sleep 600 >results.csv",
    "piped-output": "best=$(srun sleep 600 | grep loss)",
    "takes-fail": "srun python3 -c 'import os, time; os.pidfd_open(os.getppid()); time.sleep(600)'",
}
TALKS = """
import os, socket, sys, time
address = ("127.0.0.1", 14000 + int(os.environ["SLURM_JOB_ID"]) % 1000)
if sys.argv[1:]:
    connection = socket.create_server(address).accept()
else:
    while (connection := socket.socket()).connect_ex(address):
        time.sleep(0.2)
time.sleep(600)
"""
METRICS = "import urllib.request as u; print(u.urlopen('http://127.0.0.1:9465/metrics').read().decode())"


def test_each_unprotected_job_has_its_reason_in_every_view(site):
    site.write_policy(start_after="1s")
    expected = {
        site.submit(script, *["--gres=gpu:1"] * (code in ("", "mpi"))): code
        for code, script in REASONS.items()
    }
    with suppress(AssertionError):
        site.wait("all are judged", lambda: site.reasons() == expected, 60)
    assert site.reasons() == expected
    text = site.type("cw-snapshot cluster status")
    print(text)
    assert "1 of 9 running jobs are protected, with 1 of 2 GPUs" in text
    assert "Fix: submit it with --requeue" in text and "free spares: none" in text
    site.type(f"cw-snapshot status-page --output {site.home}/page.html")
    assert "Slurm is not allowed to requeue it" in (site.home / "page.html").read_text()

    def metrics():
        return dict(
            re.findall(r'fleet_jobs\{state="(.*)"\} (.*)', site.type(f'{sys.executable} -c "{METRICS}"'))
        )

    site.wait("the metrics agree", lambda: metrics() == {code or "protected": "1.0" for code in REASONS})


def test_a_runner_warns_of_a_useless_key_and_a_job_declines_features(site):
    site.write_policy(more="after: stop")
    assert "warning: /etc/cw-snapshot/policy.yaml" in site.runner_log
    site.write_policy()
    job = site.submit("#SBATCH --snapshot-without=Same-Step,migrate\nsrun sleep 600")
    site.wait_adopted(f"{job}.0")
    other = site.submit("srun sleep 600")
    site.wait_adopted(f"{other}.0")
    labels = [entry["labels"] for entry in json.loads(site.type("cw-snapshot ps --json"))["cluster_jobs"]]
    declined = {entry["slurm.job"]: entry.get("slurm.without") for entry in labels}
    assert (declined[job], declined[other]) == ("migrate,same_step", None)
    with pytest.raises(AssertionError, match="takes one or more of migrate,"):
        site.submit("true", "--snapshot-without=migration")


def test_results_behind_a_filter_and_a_script_with_our_commands_are_left_alone(site):
    filtered = site.submit("srun sleep 600 | grep loss >logits.csv")
    own = site.submit("grep Seccomp: /proc/self/status; sleep 600 && cw-snapshot run -- true")
    site.wait("their reasons", lambda: site.reasons() == {filtered: "output", own: "own-wrapper"})
    assert site.output(own).split() == ["Seccomp:", "0"]


def test_observing_touches_no_job_and_says_what_it_lacks_without_the_plugin(site):
    site.write_policy(start_after="1s", mode="observe")
    shows = "srun sh -c 'cat /proc/$PPID/comm; grep Seccomp: /proc/self/status; env | grep CW_; sleep 600'"
    job = site.submit(shows)
    site.wait("it says what it would do", lambda: site.reasons() == {job: "observed"})
    site.plug(False)
    other = site.submit("srun env -i /bin/sleep 600")

    def unknown():
        return {job["id"]: set(job["unknown"]) for job in site.status()["fleet"]["jobs"]}

    of_takes = {"snapshot", "save-time"}
    site.wait("it says so", lambda: unknown() == {job: of_takes, other: {*of_takes, "plugin", "tasks"}})
    assert "Not known for 1 observed job: whether an option" in site.type("cw-snapshot cluster status")
    assert site.output(job).split() == ["slurmstepd", "Seccomp:", "0"]


def test_observing_and_protecting_give_a_mixed_queue_the_same_verdicts(site):
    (site.home / "talk.py").write_text(TALKS)
    scripts = [
        *REASONS.items(),
        ("", "sleep 600"),
        ("own-wrapper", "sleep 600 && cw-snapshot run -- true"),
        ("container", "srun unshare --map-current-user sleep 600"),
        ("changing-command", "srun python3 count.py --seed=$RANDOM"),
        ("steps-talk", "python3 talk.py serve &\nsrun python3 talk.py"),
    ]
    site.slurm.run("scontrol", "update", "PartitionName=main", "OverSubscribe=FORCE:2")
    # Only a take shows that takes fail.
    for mode, instead in (("observe", {"": "observed", "takes-fail": "observed"}), ("protect", {})):
        site.write_policy(start_after="1s", mode=mode)
        expected = {site.submit(script, "--mem=500M"): instead.get(code, code) for code, script in scripts}
        with suppress(AssertionError):
            site.wait("all are judged", lambda expected=expected: site.reasons() == expected or time.sleep(2))
        assert sorted(site.reasons().items()) == sorted(expected.items())
        site.end_jobs()
    site.slurm.run("scontrol", "update", "PartitionName=main", "OverSubscribe=NO")


def test_a_job_is_protected_once_its_agent_is_back(site):
    site.write_policy(start_after="1s")
    site.signal_unit("n1", "cw-snapshot-agent", signal.SIGKILL)
    job = site.submit("srun -u python3 count.py train", "--nodelist=n1")
    site.wait_counting(job, "train0")
    site.wait("its reason", lambda: site.reasons() == {job: "no-agent"})
    site.type("systemctl enable --now cw-snapshot-agent", "n1")
    site.wait("it is protected", lambda: site.reasons() == {job: ""}, 60)
    site.preempt("n1")
    site.wait("it is saved", lambda: site.slurm.state(job) == "PENDING")
    site.end_preemption()
    site.restart(job)
    site.wait_counting(job, "train0")
    assert len(site.runs(job, "train0")) == 1


def test_only_a_task_that_may_use_jax_gets_the_library_for_its_clock(site):
    (site.home / "venv/lib/python3.12/site-packages/jaxlib").mkdir(parents=True)
    (site.home / "venv/bin").mkdir()
    show = "srun sh -c 'echo $CWSNAP_HIDE_GAP:${LD_PRELOAD##*/}'"
    job = site.submit(f"{show}\nPATH=$PWD/venv/bin:$PATH {show}", "-n2")
    site.finish(job)
    assert site.output(job).split() == [":", ":", "jaxlib:libcwclock.so", "jaxlib:libcwclock.so"]
    (site.home / "show").write_text("#!/bin/sh\necho $CWSNAP_HIDE_GAP:$LD_PRELOAD\n")
    submit = "[ $SLURM_PROCID = 1 ] || sbatch -n1 -o passed show"
    site.finish(site.submit(f"PATH=$PWD/venv/bin:$PATH srun sh -c '{submit}'", "-n2"))
    passed = site.home / "passed"
    assert site.wait("the submitted job has run", lambda: passed.exists() and passed.read_text()) == ":\n"


def test_a_gpu_job_gets_no_variable_of_nccl_and_passes_nothing_on(site):
    site.write_policy(gpu=True)
    show = "env | grep -E '^(NCCL_|TORCH_|VLLM_|CWSNAP_|LD_PRELOAD)' | sort"
    (site.home / "show").write_text(f"#!/bin/sh\n{show}\n")
    own = "VLLM_ALLREDUCE_USE_SYMM_MEM=1 LD_PRELOAD=$LD_PRELOAD:libm.so.6"
    script = f"sh show >given\n{own} sbatch -W --snapshot=off -o passed show"
    assert site.finish(site.submit(script, "--gres=gpu:1")) == ("COMPLETED", "0:0")
    given = (site.home / "given").read_text()
    assert "libcwnccl.so" in given and "CWSNAP_NCCL_OFFER=" in given
    assert not re.search("(?m)^(NCCL|TORCH|VLLM)_", given)
    assert (site.home / "passed").read_text().split() == [
        "LD_PRELOAD=libm.so.6",
        "VLLM_ALLREDUCE_USE_SYMM_MEM=1",
    ]


PRINTS_ENDED = """
import os
from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.records.store.opening import open_store
store = open_store(load_settings(os.environ, {}))
print(*store.list("slurm/ended"))
"""
EXPIRES = """
import sys, time
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.slurm.runner.expiry import SlurmDocuments, expire
now = time.time() + 86400 * float(sys.argv[1])
print(*expire(SlurmDocuments(store), lambda: open_repository(load_settings(os.environ, {})), now))
"""


def test_snapshots_expire_seven_days_after_the_end_unless_manual_pinned_or_queued(site):
    ended, queued = (site.submit(f"srun python3 count.py {name}") for name in ("train", "other"))

    def snapshots(job):
        return site.type("cw-snapshot list").count(f"{job}.0 ")

    def after_days(days):
        return site.type(f"{sys.executable} -c '{PRINTS_ENDED}{EXPIRES}' {days}")

    def take_as_policy(job):
        site.type(f"CW_SNAPSHOT_VIA=policy cw-snapshot take {site.wait_adopted(f'{job}.0')} --max-pause 120s")

    take_as_policy(ended)
    site.type(f"cw-snapshot pin latest:slurm-test-{ended}.0")
    site.take(f"{ended}.0")
    take_as_policy(ended)
    take_as_policy(queued)
    site.slurm.run("scontrol", "requeuehold", queued)
    site.finish(ended, "train")
    site.wait("its end is recorded", lambda: ended in after_days(6.9) or time.sleep(3))
    assert (snapshots(ended), snapshots(queued)) == (3, 1)
    after_days(7.1)
    assert (snapshots(ended), snapshots(queued)) == (2, 1)
