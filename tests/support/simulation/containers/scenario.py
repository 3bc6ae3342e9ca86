"""Runs a plan with a job in containers. What is not overridden here holds for them as for plain processes."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.standby.service import serve_standbys
from tests.support.simulation.cluster import SimulatedCluster
from tests.support.simulation.containers.orchestrator import Orchestrator
from tests.support.simulation.containers.replacements import replace_containers
from tests.support.simulation.containers.standby import container_with, containers
from tests.support.simulation.faults import Faults
from tests.support.simulation.job import JOB, Cause, Tree, job
from tests.support.simulation.plan import Episode, Fault, Plan, Setup
from tests.support.simulation.safety import Intent, Safety
from tests.support.simulation.scenario import _HEALS_WITHIN, Scenario, _wait_for
from tests.support.simulation.scheduler import Machine, Process, ViolationError, scheduler


class ContainerCluster(SimulatedCluster):
    """Its agents serve standbys. Without a shared store, commands run on the node of rank 0."""

    def __init__(self, setup: Setup, folder: Path) -> None:
        super().__init__(setup, folder)
        if not setup.shared_store:
            self.heads = self.nodes[:1]

    def start_daemon(self, machine: Machine) -> None:
        def serve() -> None:
            scheduler.sleep(0.01)  # the agent listens for other nodes first
            serve_standbys(self._folder / "mounted", load_settings(os.environ, {}), machine.name)

        is_new = machine.up and not self.daemon(machine)
        super().start_daemon(machine)
        if is_new and machine in self.nodes:
            scheduler.start_thread(serve, self.daemon(machine))


class ContainerFaults(Faults):
    _callers: frozenset[Machine] = frozenset()

    def begin(self, episode: Episode) -> None:
        self._callers = frozenset()
        super().begin(episode)

    def _on_call(self, process: Process, call: str) -> None:
        """Put the callers of an ordinary agent into the timeline, for the test of P12."""
        if call.endswith(f" n{job.size}") and process.machine not in self._callers:
            self._callers |= {process.machine}
            scheduler.note("is a new caller of the last rank's agent", process)
        super()._on_call(process, call)

    def kill_container(self, fault: Fault) -> None:
        machine = self._machine(fault)
        for container in containers.values():
            if container.alive and container.machine is machine:
                scheduler.note(f"{container.process} is killed", "fault")
                scheduler.end_process(container.process, -signal.SIGKILL)

    def _spares(self) -> list[Machine]:
        """Only a node with a waiting container can take a tree."""
        return [
            container.machine
            for container in containers.values()
            if container.alive and not container.has_tree
        ]


def _is_restart(tree: Tree) -> bool:
    """Return whether a tree's incarnation is all in unused containers, which are not all spares.

    To start a rank's container is to ask for the job, as when a pod replaces one that is still being saved.
    So that resumes a stopped job too (docs/guides/containers.md). Spares and survivors must not.
    """
    own = [container_with(peer) for peer in tree.incarnation.trees]
    are_unused = not any(earlier.released for container in own for earlier in container.trees)
    return are_unused and any(container.rank < job.size for container in own)


class ContainerSafety(Safety):
    def _on_resume(self, tree: Tree) -> None:
        container = container_with(tree)
        if self.intent is Intent.STOPPED and _is_restart(tree):
            self.intent = Intent.EITHER
        container.rank = tree.number
        if tree is container.child and not tree.released and self.snapshots:
            scheduler.fail(f"P14: {tree} starts from the beginning, although the job has a snapshot")
        super()._on_resume(tree)

    def _on_end(self, tree: Tree) -> None:
        super()._on_end(tree)
        has_exited = tree.cause is Cause.CONTAINER and container_with(tree).process.status >= 0
        if has_exited and self._was_healthy(tree):
            scheduler.fail(f"P11: the job was whole, and yet the standby of {tree} exits")


class ContainerScenario(Scenario):
    _cluster_type = ContainerCluster
    _safety_type = ContainerSafety
    _faults_type = ContainerFaults

    def __init__(self, plan: Plan, folder: Path) -> None:
        replace_containers(folder / "proc")
        super().__init__(plan, folder)
        self._has_policy = plan.setup.shared_store
        self._orchestrator = Orchestrator(plan.setup, self._cluster.nodes, folder / "proc")

    def _tick(self) -> None:
        # A container that starts resumes its job, so an operator who stops a job stops its restarts first.
        if self._safety.intent is not Intent.RUN:
            self._orchestrator.starts_containers = False
        elif containers:
            self._orchestrator.starts_containers = True
        self._orchestrator.tick()
        if not self._has_policy:
            first = [tree.machine for tree in job.living() if tree.number == 0 and tree.runs]
            self._cluster.heads[:] = first or self._cluster.heads
        super()._tick()

    def _start_job(self) -> None:
        scheduler.sleep(0.1)
        self._orchestrator.start_all()
        if not _wait_for(job.running_nodes, _HEALS_WITHIN):
            raise ViolationError("P14: without any fault, the containers do not start the job")
        scheduler.sleep(1)  # in which the trees get their lease guards
        if self._has_policy:
            for head in self._cluster.heads:
                self._cluster.start_daemon(head)
        else:
            self._succeed(self._faults.command(0, "take", JOB))
        if not _wait_for(lambda: self._safety.snapshots, _HEALS_WITHIN):
            raise ViolationError("P14: the policy does not take the job")
        scheduler.sleep(1)

    def _stop_and_restore(self) -> None:
        """The operator brings a job in containers back by starting all its containers again."""
        scheduler.sleep(15)  # in which a standby or a policy may wrongly revive it
        self._orchestrator.remove_all()
        self._safety.intent = Intent.RUN
        self._orchestrator.start_all()

    def _await_healing(self) -> None:
        if not self._has_policy and not self._has_had_a_lease_throughout():
            # Without a policy nothing alerts, so a person marks the dead nodes unasked.
            _wait_for(job.running_nodes, 10)
            for node in self._cluster.nodes:
                self._cluster.confirm_death(node)
        super()._await_healing()

    def _views_become_true(self) -> bool:
        if self._has_policy:
            return super()._views_become_true()
        # The metrics and events are the policy's. The job must still stay up for longer than a lease.
        trees = job.living()
        scheduler.sleep(self._plan.setup.lease + 3)
        return all(tree.alive for tree in trees) or job.has_finished
