"""Jobs in a real Slurm: they end with their allocation, and go on in the next one."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.lab import namespaces
from tests.lab.conftest import MakeLab
from tests.support import real_nccl
from tests.support.engine import COMMAND, Engine, consecutive, eventually
from tests.support.gpu_verdicts import store_verdict
from tests.support.lab.gpu_cluster import GpuCluster, gpu_cluster
from tests.support.lab.site import unshare_for_slurmd
from tests.support.lab.slurm import JOB, PAGE, numbers, start_now, wait_numbers
from tests.support.slurm import Slurm
from tests.support.users import Users, becoming

__all__ = ["gpu_cluster"]  # a fixture

pytestmark = [pytest.mark.root, pytest.mark.slow]

DIE = Path(__file__).parents[1] / "support/die.py"
NOTICE = "--signal=B:USR1@120"
SEVERAL = next(re.finditer(r"--nodes .*\)\"", PAGE.read_text()))[0]
"""What recipes.md adds for several nodes."""

MakeSlurm = Callable[..., Slurm]


@pytest.fixture
def make_slurm(engine: Engine) -> Iterator[MakeSlurm]:
    made: list[Slurm] = []

    def make(**options: object) -> Slurm:
        made.append(Slurm(engine.folder / f"slurm{len(made)}", **options))  # type: ignore[arg-type]
        return made[-1]

    try:
        yield make
    finally:
        for slurm in made:
            slurm.end()


def batch_script(notice: str, options: str, command: str) -> str:
    """A script that is saved and requeued at its notice, as "The notice" in recipes.md describes."""
    return f"""#!/bin/bash
#SBATCH --requeue --open-mode=append {notice}
trap '' USR1
exec {COMMAND} resume-or-run {options} --job-id "slurm-$SLURM_JOB_ID" --on-signal USR1 \\
    --notice-period 120s --requeue -- {command}
"""


def submit(
    slurm: Slurm, engine: Engine, *words: str, notice: str = NOTICE, options: str = ""
) -> tuple[int, Path]:
    """Queue the batch script with :data:`JOB`; returns its number, and the file that ends it."""
    program, end = engine.folder / "job.py", engine.folder / "end"
    program.write_text(JOB)
    script = batch_script(notice, options, f"{sys.executable} {program} {end}")
    job = slurm.submit(script, *words, environment=engine.environment)
    wait_numbers(slurm, job, 3, "n1" if "--nodes" in options else "")
    return job, end


@pytest.mark.parametrize("proctrack", ["linuxproc", "pgid", "cgroup"])
def test_nothing_outlives_scancel(make_slurm: MakeSlurm, engine: Engine, proctrack: str) -> None:
    """Also where Slurm does not find the job's processes: they are not below its own, nor in their group."""
    slurm = make_slurm(proctrack=proctrack)
    job, _ = submit(slurm, engine)
    assert engine.store.find(f"slurm-{job}").record.labels["slurm.partition"] == "main"
    slurm.run("scancel", str(job))
    slurm.wait_state(job, "CANCELLED")
    eventually("every process has ended", lambda: not slurm.processes(job))
    engine.assert_clean()


def test_queued_again(make_slurm: MakeSlurm, engine: Engine) -> None:
    """It goes on from its newest snapshot; in the end its status is that of the batch job."""
    slurm = make_slurm()
    job, end = submit(slurm, engine)
    engine.take(f"slurm-{job}")
    wait_numbers(slurm, job, 3)
    slurm.run("scontrol", "requeue", str(job))
    start_now(slurm, job)
    eventually("it goes on", lambda: "goes on from" in slurm.output(job))
    wait_numbers(slurm, job, 3)
    before, after = map(numbers, slurm.output(job).split("goes on from"))
    assert consecutive(before)
    assert consecutive(after)
    assert 0 < int(after[0]) <= int(before[-1])
    end.touch()
    assert slurm.wait_state(job, "FAILED")["ExitCode"] == "7:0"


@pytest.mark.parametrize("why", ["preempted", "time limit"])
def test_saved_in_time(make_slurm: MakeSlurm, engine: Engine, why: str) -> None:
    """Slurm tells that the node will be taken away; not a single step is lost. A restored job ends with its
    allocation too."""
    slurm = make_slurm(grace_seconds=60)
    if why == "preempted":
        job, _ = submit(slurm, engine, "--exclusive", "--time=60")
        other = slurm.submit(
            "#!/bin/sh\n", "--partition=urgent", "--exclusive", environment=engine.environment
        )
        slurm.wait_state(other, "COMPLETED")
    else:
        job, _ = submit(slurm, engine, "--time=1", notice="--signal=B:USR1@50")
    start_now(slurm, job)
    eventually("it goes on", lambda: "goes on from" in slurm.output(job))
    wait_numbers(slurm, job, 3)
    assert consecutive(numbers(slurm.output(job)))
    slurm.run("scancel", str(job))
    slurm.wait_state(job, "CANCELLED")
    eventually("every process has ended", lambda: not slurm.processes(job))


def test_a_policy_knows_the_time_limit(make_slurm: MakeSlurm, engine: Engine) -> None:
    """Slurm 22.05 does not write it into the environment: the runner asks. The batch job sees that it was
    saved, and is queued again."""
    slurm = make_slurm()
    job, _ = submit(slurm, engine, "--time=1", notice="")
    file = engine.folder / "policy.yaml"
    file.write_text(
        "version: 1\npolicies:\n  - name: all\n"
        "    selector: {scheduler: slurm, labels: {slurm.partition: m*}}\n"
        "    triggers: [before_time_limit]\n    grace: 50s\n    after_notice: stop\n"
    )
    environment = slurm.added_to(engine.environment)
    (explained,) = engine.ok("policy", "explain", file, "--json", env=environment).json["jobs"]
    assert explained["policy"] == "all"
    assert explained["runs"][0]["why"] == "time limit"
    runner = engine.start("policy", "run", file, env=environment)
    try:
        start_now(slurm, job)
        eventually("it goes on", lambda: "goes on from" in slurm.output(job))
    finally:
        runner.terminate()
        runner.wait(60)
    wait_numbers(slurm, job, 3)
    assert consecutive(numbers(slurm.output(job)))


def test_the_user_socket_and_a_private_tmp(lasting: Path) -> None:
    # The job's /tmp hides a checkout below /tmp. So slurmd has it elsewhere too, and the job mounts that.
    checkout, aside = str(Path(__file__).parents[2]), str(lasting / "checkout")
    mounting = ["sh", "-ec", 'mkdir -p "$1"; mount --no-mtab --bind "$0" "$1"; shift; exec "$@"']
    enter = {f"cw{os.getpid()}": [*unshare_for_slurmd(), *mounting, checkout, aside]}
    with ExitStack() as stack:
        stack.callback((engine := Engine(lasting)).clean_up)
        stack.callback((slurm := Slurm(lasting / "slurm", "cgroup", private_tmp=True, enter=enter)).end)
        Users(engine)
        assert slurm.run("srun", "ls", "-A", "/tmp") == ""
        words = (*becoming("nobody"), COMMAND, "run", "--json", "--job-id", "nobody.job", "true")
        error = json.loads(
            slurm.run("srun", *mounting, aside, checkout, *words, environment=engine.environment, check=False)
        )
        assert ("job_container/tmpfs" in error["message"], "cw-standby" in error["fix"]) == (True, True)


def test_on_several_nodes(engine: Engine, make_lab: MakeLab, make_slurm: MakeSlurm) -> None:
    """All trees are taken at one instant, go on when the job is queued again, and end with it."""
    lab = make_lab(nodes=2, nics=1)
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    slurm = make_slurm(grace_seconds=60, lab=lab.plan)
    job, _ = submit(slurm, engine, "--nodes=2", "--exclusive", "--time=60", options=SEVERAL)
    urgent = ("--partition=urgent", "--exclusive")
    slurm.wait_state(slurm.submit("#!/bin/sh\n", *urgent, environment=engine.environment), "COMPLETED")
    start_now(slurm, job)
    eventually("it goes on", lambda: "goes on from" in slurm.output(job))
    for node in ("n1", "n2"):
        wait_numbers(slurm, job, 3, node)
        before, after = (numbers(part, node) for part in slurm.output(job).split("goes on from"))
        assert consecutive(before)
        assert consecutive(after)
        assert int(before[-1]) < int(after[0]) < int(before[-1]) + 100
    slurm.run("scancel", str(job))
    slurm.wait_state(job, "CANCELLED")
    eventually("every process has ended", lambda: not slurm.processes(job))


@real_nccl.needed
@pytest.mark.parametrize("communicators", ["recreated", "kept"])
def test_a_gpu_job_on_rails(
    gpu_cluster: GpuCluster, cuda_torch, make_slurm: MakeSlurm, communicators: str
) -> None:
    """Its notice saves it, and it goes on when it is queued again."""
    cluster = gpu_cluster
    cluster.add_rails()
    store_verdict(cluster.engine, cluster.lab, without=["keep-across-nodes"] * (communicators != "kept"))
    slurm = make_slurm(lab=cluster.lab.plan)
    command = shlex.join(map(str, cluster.torch_command(cuda_torch, 0.5)))
    script = batch_script(NOTICE, f"--gpu --nproc-per-node 2 {SEVERAL}", command)
    job = slurm.submit(script, "--nodes=2", "--exclusive", environment=cluster.engine.environment)
    name = f"slurm-{job}"
    cluster.wait_steps(3, name)
    slurm.run("scancel", "--batch", "--signal=USR1", str(job))
    start_now(slurm, job)
    eventually("it goes on", lambda: "goes on from" in slurm.output(job), 240)
    cluster.wait_steps(3, name)
    assert f"NCCL's communicators: {communicators}" in cluster.engine.ok("show", f"latest:{name}").out
    report = cluster.engine.ok("take", name, "--json").json
    assert report["communicators"] == communicators and "cut-between-steps" in str(report["findings"])
    slurm.run("scancel", str(job))
    eventually("every process has ended", lambda: not slurm.processes(job))
    cluster.assert_undisturbed(cuda_torch, name)


def test_ranks_on_shared_nodes_get_a_warning(
    engine: Engine, make_lab: MakeLab, make_slurm: MakeSlurm
) -> None:
    lab = make_lab(nodes=2, nics=1)
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    slurm = make_slurm(lab=lab.plan)
    for words, evidence in (
        (("--nodes=2", "--ntasks=2", "--cpus-per-task=3"), ["has 6 of the 8 CPUs of its nodes"]),
        (("--nodelist=n1", "--exclusive"), ["does not have n2"]),
        (("--nodes=2", "--ntasks=2", "--cpus-per-task=4"), []),
        (("--nodes=2", "--exclusive"), []),
    ):
        job, _ = submit(slurm, engine, *words, options="--nodes n1,n2")
        (shown,) = engine.ok("ps", "--json").json["cluster_jobs"]
        assert [f["evidence"] for f in shown["start_findings"]] == [f"Slurm job {job} {e}" for e in evidence]
        assert ("--exclusive" in slurm.output(job)) == bool(evidence)
        slurm.run("scancel", str(job))
        eventually("every process has ended", lambda job=job: not slurm.processes(job))


@pytest.mark.parametrize("dead", ["n1", "n2"])
def test_the_death_of_a_node(engine: Engine, make_lab: MakeLab, make_slurm: MakeSlurm, dead: str) -> None:
    """Slurm queues the job again. The first node is that of the batch script: then nobody ends what runs on
    the other one, until the job begins anew."""
    lab = make_lab(nodes=3, nics=1)
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    slurm = make_slurm(lab=lab.plan)
    job, _ = submit(slurm, engine, "--nodes=2", "--exclusive", options=SEVERAL)
    engine.ok("take", f"slurm-{job}")
    namespaces.kill_processes([lab.node(dead).namespace], timedelta(seconds=20))
    slurm.run("scontrol", "update", f"NodeName={dead}", "State=DOWN", "Reason=dead")
    start_now(slurm, job)
    eventually("it goes on", lambda: "goes on from" in slurm.output(job))
    wait_numbers(slurm, job, 3, "n3")
    assert slurm.facts(job)["NodeList"] == ("n[2-3]" if dead == "n1" else "n[1,3]")


@pytest.mark.parametrize("moment", ["after:stop", "after:go"])
@pytest.mark.parametrize("proctrack", ["linuxproc", "cgroup"])
def test_cancelled_during_a_take(make_slurm: MakeSlurm, engine: Engine, moment: str, proctrack: str) -> None:
    slurm = make_slurm(proctrack=proctrack)
    job, _ = submit(slurm, engine)
    words = [sys.executable, DIE, "hang", moment, "take", f"slurm-{job}"]
    with subprocess.Popen(words, env=engine.environment, stderr=subprocess.PIPE, text=True) as take:
        eventually("the take hangs", lambda: Path(f"/proc/{take.pid}/stat").read_text().split()[2] == "T")
        slurm.run("scancel", str(job))
        slurm.wait_state(job, "CANCELLED")
        take.send_signal(signal.SIGCONT)
        told = take.communicate(timeout=60)[1]
    eventually("every process has ended", lambda: not slurm.processes(job))
    assert take.returncode in (0, 4, 5, 6), told
    engine.assert_clean()
