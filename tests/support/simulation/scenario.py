"""Runs a plan: starts the job, and after each episode of faults requires that it heals (P14)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path

from cw_snapshot.storage.catalog.repository import Repository
from tests.support.simulation import views
from tests.support.simulation.cluster import SimulatedCluster, document_of
from tests.support.simulation.faults import Faults
from tests.support.simulation.job import JOB, job
from tests.support.simulation.plan import Fault, Plan
from tests.support.simulation.repository import backend
from tests.support.simulation.safety import Intent, Safety
from tests.support.simulation.scheduler import Machine, Process, ViolationError, scheduler
from tests.support.simulation.store import store

_HEALS_WITHIN = 800.0
"""Seconds after the last fault. They allow for the policy's longest wait between two tries."""
_ALERTS_WITHIN = 90.0
_VIEWS_FOLLOW_WITHIN = 25.0


class Scenario:
    _cluster_type = SimulatedCluster
    _safety_type = Safety
    _faults_type = Faults

    def __init__(self, plan: Plan, folder: Path) -> None:
        self._plan = plan
        self._cluster = self._cluster_type(plan.setup, folder)
        self.struck = Counter[str]()

    def run(self) -> None:
        """Run the plan to its end, or until `scheduler.failure` is set."""
        job.size = self._plan.setup.trees
        job.crashes_after = self._plan.setup.crashes_after
        director = scheduler.start_process(Machine("", "127.77.2.1"), "scenario", self._main)
        scheduler.run(lambda: not director.alive)

    def _main(self) -> int:
        self._cluster.set_up()
        self._safety = self._safety_type(Repository.open(backend, []))
        self._safety.watch()
        self._faults = self._faults_type(self._cluster, self._safety)
        self.struck = self._faults.struck
        self._tick()
        self._start_job()
        for episode in self._plan.episodes:
            if job.length != float("inf"):
                break
            scheduler.note("an episode begins", "scenario")
            self._faults.begin(episode)
            scheduler.sleep(episode.seconds)
            self._faults.end_all()
            scheduler.note("all faults have ended", "scenario")
            self._require_healing()
        self._require_take()
        return 0

    def _require_take(self) -> None:
        """A job that runs but can't be taken any more would lose all its further work at the next fault."""
        deadline = scheduler.now + _HEALS_WITHIN
        known = len(self._safety.snapshots)
        while job.length == float("inf") and len(self._safety.snapshots) == known:
            command = self._faults.command(0, "take", JOB)
            scheduler.wait_for_exit(command, _HEALS_WITHIN)
            if scheduler.now > deadline:
                raise ViolationError(f"P14: the healed job can't be taken: {document_of(command)}")
            if command.status:  # the policy's own take may have the job
                scheduler.sleep(7)

    def _tick(self) -> None:
        job.tick()
        store.expire_holds()
        self._safety.check_pauses()
        scheduler.after(1, self._tick)

    def _start_job(self) -> None:
        """Start the job and its runners, and wait for its first snapshot."""
        setup = self._plan.setup
        scheduler.sleep(0.1)
        nodes = ",".join(node.name for node in self._cluster.nodes[: setup.trees])
        lease = ["--lease", f"{setup.lease}s"] if setup.lease else []
        self._succeed(
            self._faults.command(0, "run", "--job-id", JOB, "--nodes", nodes, *lease, "--", "train")
        )
        for head in self._cluster.heads:
            self._cluster.start_daemon(head)
        if not _wait_for(lambda: self._safety.snapshots, _HEALS_WITHIN):
            raise ViolationError("P14: the policy does not take the job")
        scheduler.sleep(1)

    def _succeed(self, command: Process) -> None:
        if not scheduler.wait_for_exit(command, _HEALS_WITHIN) or command.status:
            raise ViolationError(f"P14: without any fault, {command} fails: {document_of(command)}")

    def _require_healing(self) -> None:
        if not _wait_for(lambda: not any(command.alive for command in self._faults.commands), _HEALS_WITHIN):
            raise ViolationError("P14: a command of the operator's does not end")
        if self._safety.intent is not Intent.RUN:
            self._stop_and_restore()
        # A fault's effect may come late, such as the end of a lease. So the job must stay up for the views.
        for _ in range(5):
            self._await_healing()
            if not job.running_nodes() or self._views_become_true():
                return
        raise ViolationError("P14: the job does not stay up")

    def _stop_and_restore(self) -> None:
        """After a stop, or a command that may have stopped the job, the operator brings the job back."""
        scheduler.sleep(15)  # in which a policy may wrongly revive it
        commands = ("recover", "take", "migrate")
        _wait_for(lambda: all(p.role not in commands for p in scheduler.processes.values()), _HEALS_WITHIN)
        self._succeed(self._faults.stop(Fault("stop"), *self._faults.dead_nodes()))
        snapshot = next(snapshot for snapshot in reversed(self._safety.snapshots) if snapshot.is_restorable)
        nodes = [node.name for node in self._cluster.nodes if node.up]
        scheduler.sleep(self._plan.setup.lease)
        self._succeed(self._faults.restore(snapshot.id, nodes[: job.size]))

    def _await_healing(self) -> None:
        def is_healed() -> bool:
            return bool(job.running_nodes()) or (job.has_finished and not job.living())

        cluster = self._cluster
        unproven = [node for node in cluster.nodes if not node.up and not cluster.is_confirmed_dead(node)]
        if unproven and not self._has_had_a_lease_throughout():
            # Only a person can prove these deaths. If the job waits for that, an alert must say so.
            def has_alerted() -> bool:
                return any(value for _, value in views.metric(cluster, "cannot_heal"))

            _wait_for(lambda: is_healed() or has_alerted(), _ALERTS_WITHIN, every=3)
            if not is_healed():
                self._require_truth(views.untruth_about_waiting_job, is_healed)
                for node in unproven:
                    cluster.confirm_death(node)
        if not _wait_for(is_healed, _HEALS_WITHIN):
            left = ", ".join(map(str, job.living())) or "nothing"
            raise ViolationError(
                f"P14: the job is not healed {_HEALS_WITHIN:g} s after the last fault; {left} is left"
            )

    def _has_had_a_lease_throughout(self) -> bool:
        """A recovery without a majority of witnesses leaves the job without its lease, and warns."""
        return bool(self._plan.setup.lease) and all(
            tree.guard for tree in job.trees.values() if tree.released
        )

    def _views_become_true(self) -> bool:
        """Return False if the job goes down meanwhile."""
        nodes = job.running_nodes()
        trees = job.living()
        self._require_truth(views.untruth_about_running_job, lambda: not all(tree.alive for tree in trees))
        scheduler.note(f"the views are true of the job on {', '.join(nodes)}", "scenario")
        return all(tree.alive for tree in trees) or job.has_finished

    def _require_truth(
        self, untruth_of: Callable[[SimulatedCluster], str], is_over: Callable[[], bool]
    ) -> None:
        deadline = scheduler.now + _VIEWS_FOLLOW_WITHIN
        while True:
            is_last_look = scheduler.now > deadline
            untruth = untruth_of(self._cluster)
            if not untruth or is_over():
                return
            if is_last_look:
                raise ViolationError(f"P14: {untruth}")
            scheduler.sleep(3)


def _wait_for(holds: Callable[[], object], seconds: float, every: float = 0.5) -> bool:
    deadline = scheduler.now + seconds
    while not holds():
        if scheduler.now > deadline:
            return False
        scheduler.sleep(every)
    return True
