"""A batch job of a real Slurm gets spares, and outlasts the loss of its nodes (docs/guides/failures.md)."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.choice import scheduler_of
from cw_snapshot.coordinator.schedulers.scheduler import NodeState, NoSparesError
from cw_snapshot.coordinator.schedulers.slurm import AllocationNotOwnedError
from cw_snapshot.coordinator.schedulers.slurm_client import SlurmRefusedError
from tests.support.engine import COMMAND, eventually
from tests.support.lab.cluster import Cluster
from tests.support.root.kill_table import stopped
from tests.support.slurm import Slurm

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]

HALTS = """
import signal, sys
from cw_snapshot.cli import main
from cw_snapshot.coordinator.schedulers.slurm import SlurmScheduler
claim = SlurmScheduler.claim
SlurmScheduler.claim = lambda *words: (claim(*words), signal.raise_signal(signal.SIGSTOP))
sys.exit(main.run())
"""
"""The command, which stops itself once Slurm has given it a spare."""


@pytest.fixture
def gpus() -> bool:
    return False


@pytest.fixture
def slurm(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, gpus: bool) -> Iterator[Slurm]:
    made = Slurm(cluster.engine.folder / "slurm", lab=cluster.lab.plan, spares="n4", gpus=gpus)
    cluster.engine.environment.update(made.added_to(cluster.engine.environment))
    for name, value in made.added_to({"PATH": os.environ["PATH"]}).items():
        monkeypatch.setenv(name, value)
    yield made
    made.end()


def sleeper(slurm: Slurm, *options: str) -> int:
    job = slurm.submit("#!/bin/sh\nexec sleep 600\n", *options, environment={})
    slurm.wait_state(job, "RUNNING")
    return job


def train(cluster: Cluster, slurm: Slurm, allocation: str) -> int:
    words = [COMMAND, "resume-or-run", "--job-id", "train", "--nodes", "n1,n2", "--nproc-per-node", "1", "--"]
    words += [sys.executable, "-u", *cluster.program, "--out", cluster.out, "--slow-while", cluster.slow]
    script = f"#!/bin/bash\nexec {shlex.join(map(str, words))}\n"
    options = ("--no-kill", "--exclusive", f"--nodelist={allocation}")
    job = slurm.submit(script, *options, environment=cluster.engine.environment)
    cluster.wait_steps(3)
    return job


def requests(slurm: Slurm) -> list[str]:
    return [name for name in slurm.run("squeue", "-h", "-o", "%j").split() if "spare" in name]


def test_a_batch_job_outlasts_a_restart_and_a_death(cluster, slurm, undisturbed):
    engine, filler = cluster.engine, sleeper(slurm, "--partition=filler", "--exclusive")
    job = train(cluster, slurm, "n[1-3]")
    unmovable = ("--interface", "none", "--or-restart", "--drain", "Xid 63", "--json")
    assert engine.ok("migrate", "train", "--from", "n2", *unmovable).json["restarted"]
    assert (slurm.facts(job)["NodeList"], slurm.state(filler)) == ("n[1,3]", "RUNNING")
    assert slurm.run("sinfo", "-h", "-n", "n2", "-o", "%E").strip() == "cw-snapshot: Xid 63"
    cluster.wait_steps(3)

    cluster.lab.kill("n3", confirmed=False)
    slurm.run("scontrol", "update", "NodeName=n3", "State=DOWN", "Reason=silent")
    assert engine.run("recover", "train", "--proof-timeout", "0s", "--json").json["code"] == "death-unproven"
    cluster.lab.kill("n3")
    assert engine.ok("recover", "train", "--json").json["recovered"]
    assert (slurm.facts(job)["NodeList"], slurm.state(filler)) == ("n[1,4]", "PENDING")
    assert cluster.finish() == undisturbed
    assert slurm.wait_state(job, "COMPLETED", "FAILED")["ExitCode"] == "0:0", slurm.output(job)
    assert slurm.facts(job)["Restarts"] == "0"


def test_a_plain_migration_stays_in_the_allocation(cluster, slurm):
    job = train(cluster, slurm, "n[1-2,4]")
    report = cluster.engine.ok("migrate", "train", "--from", "n2", "--max-pause", "60s", "--json").json
    assert (report["trees"][0]["to"], slurm.facts(job)["NodeList"]) == ("n4", "n[1-2,4]")
    slurm.run("scancel", str(job))
    with suppress(AssertionError):
        eventually("every process has ended", lambda: not slurm.processes(job))


def test_before_slurm_notices_and_off_the_batch_host(cluster, slurm):
    engine, job = cluster.engine, train(cluster, slurm, "n[1-2]")
    other = sleeper(slurm, "--nodelist=n[3-4]", "--exclusive")
    cluster.take("--max-pause", "60s")
    cluster.lab.kill("n2")
    killed = engine.other_process([COMMAND, "recover", "train"], env=engine.environment)
    eventually("it asks for a node", lambda: requests(slurm))
    killed.kill()
    eventually("its request is gone", lambda: not requests(slurm), 30)

    slurm.run("scancel", str(other))
    engine.ok("recover", "train", "--spares", "n4")
    assert "cut its power" in slurm.run("sinfo", "-h", "-n", "n2", "-o", "%E")
    slurm.run("scontrol", "update", "NodeName=n2", "State=DOWN", "Reason=silent")
    engine.ok("migrate", "train", "--from", "n1", "--or-restart", "--drain", "fan", "--max-pause", "60s")
    cluster.wait_steps(3)
    assert (slurm.facts(job)["NodeList"], slurm.state(job)) == ("n[1,3-4]", "RUNNING")
    slurm.run("scancel", str(job))
    with suppress(AssertionError):
        eventually("every process has ended", lambda: not slurm.processes(job))
    assert not slurm.processes(job), slurm.output(job)


def test_the_slower_of_two_machines_does_not_give_back_the_spare(cluster, slurm):
    engine, job = cluster.engine, train(cluster, slurm, "n[1-2]")
    cluster.take("--max-pause", "60s")
    cluster.lab.kill("n2")
    slower = engine.other_process(
        [sys.executable, "-c", HALTS, "recover", "train", "--spares", "n3", "--json"],
        env=engine.environment,
        stdout=subprocess.PIPE,
    )
    eventually("it has its spare", lambda: stopped([slower.pid]), 60)
    elsewhere = {**engine.environment, "CW_SNAPSHOT_STATE_DIR": str(engine.folder / "elsewhere")}
    assert engine.ok("recover", "train", "--spares", "n3", "--json", env=elsewhere).json["recovered"]
    slower.send_signal(signal.SIGCONT)
    # This Slurm would refuse to shrink the job, and a third note would say so.
    changed, restored = json.loads(slower.communicate()[0])["notes"]
    assert changed == "another command has changed the job"
    assert restored.startswith("another machine has restored the job")
    assert "n3" in slurm.run("scontrol", "show", "hostnames", slurm.facts(job)["NodeList"]).split()


@pytest.mark.parametrize("gpus", [True])
def test_nobody_is_preempted_for_a_job_that_slurm_cannot_expand(slurm, tmp_path):
    filler = sleeper(slurm, "--partition=filler", "--exclusive")

    def scheduler(job):
        record = ClusterJob("j", 1, ["n1"], [], "", labels={"slurm.job": str(job)})
        return scheduler_of(record, Settings(tmp_path))

    for asked in ("--gres=gpu:1", "--gpus=2", "--gpus-per-task=1", "--exclusive"):
        job = sleeper(slurm, "--nodelist=n[1-2]", "--ntasks=2", asked)
        assert scheduler(job).spares(1, idle=["n4", "n2"]) == ["n2"]
        with pytest.raises(SlurmRefusedError, match="one node more"):
            scheduler(job).claim(["n4"])
        slurm.run("scancel", str(job))
    assert (slurm.state(filler), slurm.facts(filler)["Restarts"]) == ("RUNNING", "0")
    job = sleeper(slurm, "--nodelist=n1", "--gres=gpu:0")
    assert scheduler(job).spares(1, idle=["n3"]) == ["n3"]


def test_requests_and_refusals(slurm, tmp_path, monkeypatch):
    """For an ordinary user's job, which shares its node."""
    monkeypatch.setenv("SLURM_CONF", public := str(slurm.public_configuration()))
    nobody = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "env", f"SLURM_CONF={public}")
    slurm.run(*nobody, "salloc", "--no-shell", "--chdir=/", "--nodelist=n1", "--time=60", "--cpus-per-task=2")
    job = int(slurm.run("squeue", "-h", "-o", "%i"))
    sleeper(slurm, "--nodelist=n2", "--cpus-per-task=3")

    def scheduler(seconds=30, owner="uid:65534"):
        record = ClusterJob("j", 1, ["n1"], [], "", labels={"slurm.job": str(job)}, owner=owner)
        return scheduler_of(record, Settings(tmp_path, spare_timeout=timedelta(seconds=seconds)))

    with pytest.raises(AllocationNotOwnedError):
        scheduler(owner="uid:1234").claim(["n3"])
    with pytest.raises(SlurmRefusedError, match=r"(?s)Unable to allocate.*n2: mixed.*spare_timeout"):
        scheduler(2).claim(["n2"])
    assert not requests(slurm)
    ours = scheduler()
    assert ours.spares(1, idle=["n2", "n3"], plan_only=True) == ["n3"]
    assert ours.spares(2, idle=["n2", "n3", "n4"]) == ["n3", "n4"]
    assert slurm.facts(job)["NumCPUs"] == "6"
    with pytest.raises(SlurmRefusedError, match="DB index"):  # though scontrol exits with 0
        ours.release(["n3", "n4"])

    slurm.run("scontrol", "update", "NodeName=n3", "State=DRAIN", "Reason=a | b")
    assert ours.states(["n3", "x"]) == {"n3": NodeState(draining=True, reason="a | b"), "x": NodeState()}
    with pytest.raises(NoSparesError, match="drain"):
        ours.claim(["n3"])
    configuration = slurm.folder / "slurm.conf"
    configuration.write_text(configuration.read_text().replace(",permit_job_expansion", ""))
    slurm.run("scontrol", "reconfigure")
    with pytest.raises(SlurmRefusedError, match="permit_job_expansion"):
        ours.claim(["n2"])
