"""A user's job in Apptainer on several nodes of a real Slurm, with spare tasks. The batch script is that of
docs/reference/recipes.md. The containers use their nodes' networks.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from cw_snapshot.coordinator.records.jobs.local import JobView, tree_store
from cw_snapshot.coordinator.records.jobs.standbys import StandbyRegistry
from cw_snapshot.snapshot.kernel import procfs
from tests.lab.conftest import make_lab, undisturbed, undisturbed_training  # noqa: F401
from tests.support.containers.image import JOBS, with_torch
from tests.support.containers.pods import Pods
from tests.support.containers.rootless import USER, front
from tests.support.containers.runtimes import Runtime
from tests.support.engine import alive, eventually, losses
from tests.support.lab.cluster import EXCHANGE, TRAINING
from tests.support.lab.healing import Runner
from tests.support.lab.slurm import PAGE, start_now
from tests.support.slurm import Slurm

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]

_OUT = "--out /out --slow-while /out/slow"
_ENDS = int(time.time()) + 86400
"""Slurm sets SLURM_JOB_END_TIME only since 23.02, so the tests do."""


class Batch(Pods):
    """The documented script for two ranks. All other nodes of the lab are spares."""

    stay = False
    """Whether the standbys get `--stay`."""
    same_step = False

    def __init__(self, engine, lab, stack: ExitStack, *, torch: bool) -> None:
        super().__init__(engine, lab, None, ())
        self.folder, self.torch, self.number = stack.enter_context(Runtime()).folder, torch, 0
        self.slurm = Slurm(engine.folder / "slurm", "cgroup", lab=lab.plan)
        stack.callback(self.slurm.end)
        os.chown(self.out, USER, USER)
        self.python, volumes = with_torch() if torch else ([], [JOBS])
        self.container = self._container([*volumes, f"{self.out}:/out"])

    def _container(self, volumes: list[str]) -> Path:
        """Return a program in place of `apptainer exec ... image.sif`. The lab's nodes share all files, so
        it first mounts the node's own standby folder and /tmp, and the others, where the user can reach them.
        """
        for node in self.agents:
            (tmp := self.engine.folder / f"{node}-tmp").mkdir()
            tmp.chmod(0o1777)
        own = f"{self.engine.folder}/$SLURMD_NODENAME"
        hosts, program = self.folder / "hosts", self.folder / "container"
        names = [f"{node.nics[0].ipv4.ip} {node.name}\n" for node in self.lab.plan.members]
        hosts.write_text("".join(["127.0.0.1 localhost\n", *names]))
        lines, binds = ["#!/usr/bin/env -S unshare --mount sh -e", f"mount --bind {hosts} /etc/hosts"], {}
        for number, volume in enumerate([f"{own}:/cws:ro", f"{own}-tmp:/tmp", *volumes]):
            source, _, destination = volume.partition(":")
            (place := self.folder / f"volume{number}").mkdir()
            lines.append(f"mount --bind {source} {place}")
            binds[place] = destination
        lines.append(f'exec {shlex.join(front("apptainer --pid --no-mount=tmp", self.folder, binds))} "$@"\n')
        program.write_text("\n".join(lines))
        program.chmod(0o755)
        return program

    def script(self, nodes: int) -> str:
        [script] = re.findall(r"```bash\n([^`]*cw-standby[^`]*--nnodes[^`]*)```", PAGE.read_text())
        changes = {
            "--nodes=9": f"--nodes={nodes}",
            "NNODES=8": "NNODES=2",
            r"apptainer exec --pid .*\.sif": str(self.container),
        }
        if self.stay:
            changes["--on-signal"] = "--same-step " * self.same_step + "--stay --on-signal"
        if self.torch:
            python = shlex.join(self.python).replace("IFNAME=lo", "IFNAME=eth0")
            if self.same_step:
                python = python.replace("PYTHONPATH=", "PYTHONPATH=$PYTHONPATH:")
            changes["torchrun"] = f"{python} -m torch.distributed.run"
            changes[r"8 train\.py"] = f"1 /examples/train_ddp.py {shlex.join(TRAINING[1:])} {_OUT}"
        else:
            ranks = "env RANK=$SLURM_NODEID WORLD_SIZE=$NNODES MASTER_PORT=2000"
            changes[r"torchrun .*\.py"] = (
                f"{ranks} python3 /jobs/exchange.py {shlex.join(EXCHANGE[1:])} {_OUT}"
            )
        for old, new in changes.items():
            script, count = re.subn(old, new, script)
            assert count == 1, old
        return script

    def submit(self, nodes: int) -> None:
        environment = {"SLURM_JOB_END_TIME": str(_ENDS)}
        self.number = self.slurm.submit(self.script(nodes), environment=environment)
        self.name = f"slurm-{self.number}"
        self.wait_steps(3)

    def logs(self) -> list[str]:
        return [self.slurm.output(self.number)]

    def until(self, what: str, condition) -> None:
        def done() -> bool:
            if condition():
                return True
            assert self.slurm.state(self.number) not in ("FAILED", "COMPLETED")
            return False

        try:
            eventually(what, done, 150, pause=0.3)
        except AssertionError as error:
            raise AssertionError(f"{what}: {self.slurm.facts(self.number)}\n{self.logs()[0]}") from error

    def wait_steps(self, more: int) -> None:
        before = len(losses(self.out).get(1, ()))
        self.until(f"{more} more steps", lambda: len(losses(self.out).get(1, ())) >= before + more)

    def wait_log(self, text: str) -> None:
        self.until(text, lambda: text in self.logs()[0])

    def state(self, node: str) -> Path:
        return self.lab.folder / "nodes" / node

    def wait_spare(self, node: str) -> None:
        self.until("a spare waits", lambda: StandbyRegistry(self.state(node)).waiting(self.name))

    def command(self, node: str, verb: str, *words: str):
        """Run a command for the job as on that node."""
        options = ("--max-pause", "100s", "--json", "--state-dir", self.state(node))
        return self.engine.run(verb, self.name, *words, *options)

    def ok(self, node: str, verb: str, *words: str):
        done = self.command(node, verb, *words)
        assert done.code == 0, f"{done.out}\n{done.err}\n{self.logs()[0]}"
        return done.json

    def tree(self, node: str, tree: int) -> JobView:
        return tree_store(self.state(node), tree).find(self.name)

    def root(self, node: str, tree: int) -> int:
        return self.tree(node, tree).record.root_pid

    def set_state(self, node: str, state: str) -> None:
        self.slurm.run("scontrol", "update", f"NodeName={node}", f"State={state}", "Reason=test")

    def assert_in_step(self, node: str, tree: int, step: int) -> None:
        record, root = self.tree(node, tree).record, self.root(node, tree)
        labels = {"slurm.job": str(self.number), "slurm.partition": "main"}
        assert (labels.items() <= record.labels.items(), record.ends) == (True, _ENDS)
        assert procfs.status(root)["Uid"].split() == [str(USER)] * 4
        parent = f"(:freezer:.*/slurm_{node}/uid_0|0::.*/{node}_slurmstepd.scope)"  # cgroup v1 or v2
        group = rf"{parent}/job_{self.number}/step_{step}\b"
        assert re.search(group, Path(f"/proc/{root}/cgroup").read_text())

    def complete(self):
        found = self.finish()
        assert self.slurm.wait_state(self.number, "COMPLETED", "FAILED")["ExitCode"] == "0:0", self.logs()[0]
        eventually("every process has ended", lambda: not self.slurm.processes(self.number))
        return found


@pytest.fixture
def make_batch(engine, make_lab) -> Iterator:  # noqa: F811
    with ExitStack() as stack:
        yield lambda nodes, torch=False: Batch(engine, make_lab(nodes=nodes, nics=1), stack, torch=torch)


@pytest.mark.parametrize("program", ["exchange", "torchrun"])
def test_a_drain_and_a_death(make_batch, request, program):
    job = make_batch(4, torch=program == "torchrun")
    job.submit(4)
    first = job.root("n1", 0)

    job.wait_spare("n3")
    job.set_state("n2", "DRAIN")
    job.ok("n1", "migrate", "--from", "n2", "--to", "n3")
    job.wait_log("has moved to n3")
    if not job.torch:  # otherwise the next step must avoid the drained node
        job.slurm.run("scontrol", "update", f"JobId={job.number}", "NodeList=n1,n3,n4")
        job.set_state("n2", "DOWN")
    job.wait_steps(3)
    job.assert_in_step("n3", 1, step=0)
    assert (alive(first), "goes on from" in job.logs()[0]) == (True, False)

    snapshot = job.ok("n1", "take")["snapshot"]
    job.wait_steps(3)
    job.lab.kill("n3", confirmed=False)
    job.set_state("n3", "DOWN")
    job.wait_log(f"goes on from {snapshot}")
    job.wait_steps(3)
    job.assert_in_step("n4", 1, step=1)
    assert job.slurm.facts(job.number)["Restarts"] == "0"
    assert job.complete() == request.getfixturevalue("undisturbed_training" if job.torch else "undisturbed")


def test_a_policy_moves_a_drained_node_and_recover_replaces_a_dead_one(make_batch, undisturbed):  # noqa: F811
    job = make_batch(4)
    job.stay = True
    job.submit(4)
    job.engine.environment |= job.slurm.added_to(job.engine.environment)
    job.engine.environment["CW_SNAPSHOT_STATE_DIR"] = str(job.state("n1"))
    runner = Runner(job)
    runner.selects = job.name
    job.wait_spare("n3")
    job.wait_spare("n4")
    try:
        runner.start("migrate: {on: [drain], every: 1s}")
        job.set_state("n2", "DRAIN")
        runner.says("moved n2 -> n3")
    finally:
        runner.stop()
    job.wait_steps(3)
    job.assert_in_step("n3", 1, step=0)

    snapshot = job.ok("n1", "take")["snapshot"]
    job.lab.kill("n3", confirmed=False)
    done = job.engine.run("recover", job.name, "--assume-dead", "n3", "--json")
    assert (done.code, done.json.get("snapshot")) == (0, snapshot), f"{done.out}\n{job.logs()[0]}"
    job.wait_steps(3)
    job.assert_in_step("n1", 0, step=0)
    job.assert_in_step("n4", 1, step=0)

    # Slurm finds the node dead only later, and then kills the step all the same.
    snapshot = job.ok("n1", "take")["snapshot"]
    job.set_state("n3", "DOWN")
    job.wait_log(f"goes on from {snapshot}")
    job.wait_steps(3)
    job.assert_in_step("n4", 1, step=1)
    assert job.complete() == undisturbed


def test_torchrun_loses_no_step_in_a_death(make_batch, undisturbed_training):  # noqa: F811
    """In Apptainer's user namespace, the agent's root has no uid."""
    job = make_batch(3, torch=True)
    job.stay = job.same_step = True
    job.submit(3)
    job.engine.environment |= job.slurm.added_to(job.engine.environment)
    job.engine.environment["CW_SNAPSHOT_STATE_DIR"] = str(job.state("n1"))
    job.wait_spare("n3")
    job.wait_steps(10)
    job.ok("n1", "take")
    job.wait_steps(25)
    job.lab.kill("n2", confirmed=False)
    done = job.engine.run("recover", job.name, "--assume-dead", "n2", "--json")
    assert done.code == 0 and done.json["same_step"]["steps_lost"] == 0, f"{done.out}\n{job.logs()[0]}"
    assert job.finish() == undisturbed_training


def test_a_notice_and_a_drain_of_the_first_node(make_batch, undisturbed):  # noqa: F811
    job = make_batch(4)
    job.submit(4)
    for spare in "n3", "n4":  # one that first looks after the job's end waits for its start
        job.wait_spare(spare)
    job.slurm.run("scancel", "--signal=28", str(job.number))
    job.until("it is requeued", lambda: job.slurm.state(job.number) == "PENDING")
    start_now(job.slurm, job.number)
    job.wait_log("goes on from")
    job.wait_steps(3)

    job.wait_spare("n3")
    job.set_state("n1", "DRAIN")
    job.ok("n1", "migrate", "--from", "n1", "--to", "n3")
    job.wait_steps(3)
    job.assert_in_step("n3", 0, step=0)
    assert job.complete() == undisturbed
    assert "has not needed this spare" in job.logs()[0].rpartition("goes on from")[2]


def test_without_a_spare_a_death_requeues_the_job_and_a_failure_ends_it(make_batch):
    job = make_batch(3)
    job.submit(2)
    snapshot = job.ok("n1", "take")["snapshot"]
    job.lab.kill("n2", confirmed=False)
    job.set_state("n2", "DOWN")
    start_now(job.slurm, job.number)
    job.wait_log(f"goes on from {snapshot}")
    job.wait_steps(3)
    os.kill(job.root("n3", 1), signal.SIGKILL)
    facts = job.slurm.wait_state(job.number, "FAILED")
    assert (facts["Restarts"], job.logs()[0].count("it is the newest")) == ("1", 1)


def test_containers_of_a_second_slurm_job_are_refused(make_batch):
    job = make_batch(3)
    job.submit(2)
    job.ok("n1", "take")  # with a snapshot, its owner may use the id anywhere

    def second(rank: int) -> int:
        standby = f"/cws/cw-standby --job-id {job.name} --nnodes 2 --node-rank {rank} -- true"
        return job.slurm.submit(f"#!/bin/sh\nsrun --mpi=none {job.container} {standby}\n", environment={})

    assert job.slurm.wait_state(spare := second(2), "FAILED")["ExitCode"] == "3:0"
    assert f"runs in Slurm job {job.number}" in job.slurm.output(spare)
    second(1)
    job.wait_spare("n3")
    assert job.command("n1", "migrate", "--from", "n2").json["code"] == "other-slurm-job"
    job.wait_steps(3)
