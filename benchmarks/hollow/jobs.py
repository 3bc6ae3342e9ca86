"""The steps of a scenario, for each kind of job."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable

from benchmarks.hollow import meters, slurm_commands
from benchmarks.hollow.cluster import CLI, HollowCluster, StepFailedError
from benchmarks.hollow.nodes.containers import HollowContainer
from benchmarks.hollow.nodes.host import NodeHost
from benchmarks.hollow.nodes.slurm import HollowTask, RequeuedTask
from benchmarks.hollow.scenario import COMMAND, FOLDER, JOB, SLURM_JOB, node_name
from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.store.opening import open_store

WATCH_SECONDS = 30
_STEP_SECONDS = 180
"""How long a step waits for what the product does by itself. Each node adds a second."""


class PlainJob:
    """A job that `run` starts. Each public method is a step, after which the whole job must run."""

    def __init__(self, cluster: HollowCluster) -> None:
        self._cluster = cluster
        self._scenario = cluster.scenario
        self._spares = iter(range(self._scenario.nodes, self._scenario.cluster_size))
        self._runner: subprocess.Popen[bytes] | None = None
        self._id = JOB

    def run(self) -> None:
        nodes = ",".join(map(node_name, range(self._scenario.nodes)))
        options = ("--job-id", JOB, "--gpu", "--lease", self._scenario.lease, "--nodes", nodes)
        self._cluster.command("run", *options, "--", *COMMAND)

    def ps(self) -> None:
        self._cluster.command("ps")

    def take(self) -> None:
        self._cluster.command("take", self._id, "--gpu")

    def migrate(self) -> None:
        move = ("--from", node_name(self._victim()), "--to", node_name(next(self._spares)))
        self._cluster.command("migrate", self._id, "--gpu", *move)

    def recover(self) -> None:
        self._cluster.power_off(self._victim())
        self._cluster.command("recover", self._id, "--spares", node_name(next(self._spares)))

    def watch(self) -> None:
        """Let a policy runner watch the healthy job. It goes on through the later steps."""
        self._start_runner()
        time.sleep(WATCH_SECONDS)

    def heal(self) -> None:
        """Kill a node, and wait until the policy runner has recovered the job."""
        if not self._runner:
            self.watch()  # a runner recovers only a job that it has seen running
        self._cluster.power_off(self._victim())
        self._wait_until(self._is_back)

    def _is_back(self) -> bool:
        """Return whether the job runs, and whoever has started or restored it has finished."""
        cluster = self._cluster
        if not cluster.nodes_of_job() or any(cluster.on_hosts(NodeHost.waiting_processes)):
            return False
        return not meters.has_living("coordinator")

    def _victim(self) -> int:
        return self._cluster.nodes_of_job()[-1]

    def _policy(self) -> dict[str, object]:
        return {
            "selector": {"job_id": "*"},
            "on_node_loss": "recover",
            "migrate": {"on": ["drain", "gpu", "nic"]},
        }

    def _start_runner(self) -> None:
        if self._runner:
            return
        schedule = {"every": "24h", "start_after": "24h"}  # takes are steps of their own
        policy = {"name": "hollow", "schedule": schedule, **self._policy()}
        (FOLDER / "policy.yaml").write_text(json.dumps({"version": 1, "policies": [policy]}))
        self._runner = subprocess.Popen([*CLI, "policy", "run", FOLDER / "policy.yaml"], stdout=2)

    def _wait_until(self, condition: Callable[[], object]) -> None:
        seconds = _STEP_SECONDS + self._scenario.nodes
        deadline = time.monotonic() + seconds
        while not condition():
            if time.monotonic() > deadline:
                raise StepFailedError(f"it has not ended within {seconds} s")
            time.sleep(0.2 + self._scenario.nodes / 1000)


class ContainerJob(PlainJob):
    """A job behind `cw-standby --stay --lease`. The attendant of tree 0 is its coordinator."""

    def run(self) -> None:
        self._start({number: number for number in range(self._scenario.nodes)})

    def recover(self) -> None:
        """Kill a node, and start a spare container. The standbys roll the job back by themselves."""
        self._cluster.power_off(self._victim())
        self._start({next(self._spares): self._scenario.nodes})

    def _start(self, ranks: dict[int, int]) -> None:
        self._cluster.on_hosts(NodeHost.start_processes, HollowContainer, ranks)
        self._wait_until(self._is_back)


class SlurmJob(PlainJob):
    """An unchanged job under the Slurm plugin, with one task a node."""

    def __init__(self, cluster: HollowCluster) -> None:
        super().__init__(cluster)
        self._documents = SlurmDocuments(open_store(load_settings(os.environ, {})))
        self._attempt = 0

    def run(self) -> None:
        """Start the tasks, and wait until the policy runner has adopted them."""
        nodes = range(self._scenario.nodes)
        self._cluster.on_hosts(NodeHost.start_processes, HollowTask, {number: number for number in nodes})
        slurm_commands.set_job(nodes, self._attempt)
        self._start_runner()
        self._wait_until(lambda: any(record.running for record in self._documents.jobs().values()))
        self._id = self._documents.jobs()[SLURM_JOB].running[0].id

    def recover(self) -> None:
        """Kill a node, and requeue the job with a spare. The coordinator is the first agent's restorer."""
        *nodes, victim = self._cluster.nodes_of_job()
        nodes.append(next(self._spares))
        self._cluster.power_off(victim)
        self._attempt += 1
        slurm_commands.set_job(nodes, self._attempt)  # first, as in Slurm, or the step would seem to finish
        self._cluster.on_hosts(NodeHost.end_processes)
        self._wait_until(lambda: self._documents.jobs()[SLURM_JOB].attempt == self._attempt)
        ranks = {number: rank for rank, number in enumerate(nodes)}
        self._cluster.on_hosts(NodeHost.start_processes, RequeuedTask, ranks)
        self._wait_until(self._is_back)

    def _policy(self) -> dict[str, object]:
        return {"selector": {"scheduler": "slurm"}, "unchanged_jobs": "protect", "gpu": True}


KINDS = {"plain": PlainJob, "containers": ContainerJob, "slurm": SlurmJob}
