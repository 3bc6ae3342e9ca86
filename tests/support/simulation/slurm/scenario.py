"""Runs the twin test under Slurm. The twins have a Slurm of their own, whose nodes have no plugin."""

from __future__ import annotations

import os
import signal
from functools import partial
from pathlib import Path

from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.records.slurm.fleet_rules import RULES_FILE
from cw_snapshot.coordinator.slurm.node.service import serve_tasks
from tests.support.simulation.scheduler import Machine, ViolationError, scheduler
from tests.support.simulation.slurm.commands import Commands
from tests.support.simulation.slurm.controller import Controller, PlainTask, SlurmJob, Step
from tests.support.simulation.slurm.outages import NodeOutage
from tests.support.simulation.slurm.plan import ExchangeCrash, SlurmPlan
from tests.support.simulation.slurm.replacements import connect_commands, replace_slurm
from tests.support.simulation.slurm.wrapper import Wrapper
from tests.support.simulation.twins.cluster import TwinCluster
from tests.support.simulation.twins.hardware import cost_of
from tests.support.simulation.twins.healing import HEALING, replace_healing
from tests.support.simulation.twins.job import Attempt, Interruption, JobCopy
from tests.support.simulation.twins.outage_kinds import Outage
from tests.support.simulation.twins.plan import End, Handler
from tests.support.simulation.twins.scenario import TwinScenario
from tests.support.simulation.twins.trees import replace_trees

_POLICY = {"selector": {"scheduler": "slurm"}, "unchanged_jobs": "protect"}
_OF_NODES = (End.NODE_DEATH, End.REBOOT, End.GPU_FAULT, End.UNEXPLAINED_FAULT, End.SICK_NODE)


class SlurmCluster(TwinCluster):
    def rules_file(self, machine: Machine) -> Path:
        return self._folder / machine.name / RULES_FILE

    def start_daemon(self, machine: Machine) -> None:
        is_new = machine.up and not self.daemon(machine)
        super().start_daemon(machine)
        # As `cw-snapshot agent` does.
        if is_new and self.rules_file(machine).exists():
            scheduler.start_thread(
                lambda: serve_tasks(machine.name, load_settings(os.environ, {})), self.daemon(machine)
            )


class SlurmScenario(TwinScenario):
    _cluster: SlurmCluster

    def __init__(self, plan: SlurmPlan, folder: Path) -> None:
        replace_slurm()
        replace_trees()
        if plan.heals:
            replace_healing(plan.rescue_seconds)
        twins = plan.twins
        count = sum(kind.ranks for kind in twins.jobs) + twins.deaths + plan.site.spare_nodes
        policy = _POLICY | (HEALING if plan.heals else {})
        super().__init__(twins, SlurmCluster(count, twins.take_every, policy, folder))
        for copy in self._ours:
            copy.has_hook = plan.heals and copy.kind.ranks > 1
        self._fenced_after = plan.fenced_after
        self._counts_cost = bool(plan.component)
        self._uses_srun = plan.uses_srun
        plain_nodes = [Machine(f"t{number}", f"127.77.3.{number}") for number in range(1, count + 1)]
        self._with_us = Controller(plan.site, self._cluster.nodes, self._wrap)
        self._without_us = Controller(plan.site, plain_nodes, PlainTask)
        self._without_us.has_administrator = True
        self._with_us.grace = twins.episodes[0].grace
        self._outages = plan.outages
        if plan.crash:
            self._ours[0].before_restore = partial(self._crash, plan.crash)
        self._events |= {
            **dict.fromkeys(_OF_NODES, self._begin_outage),
            End.OWNERS_RESTART: self._requeue,
            End.SUSPENSION: self._suspend,
        }
        connect_commands(Commands(self._with_us))

    def run(self) -> None:
        super().run()
        if self._counts_cost and not scheduler.failure:
            self.struck[f"cost: {cost_of(self._ours[0])}"] += 1

    def _crash(self, crash: ExchangeCrash) -> None:
        copy = self._ours[0]
        copy.before_restore = lambda: None
        machine = self._job_of(copy).nodes[crash.rank]

        def kill() -> None:
            self.struck[f"the {crash.role} dies in the exchange"] += 1
            if crash.role == "agent":
                self._kill_daemon(machine)
                scheduler.after(2, partial(self._cluster.start_daemon, machine))
            for process in [
                process for process in scheduler.processes.values() if process.role == "restorer"
            ]:
                if crash.role == "restorer":
                    scheduler.note(f"{process} is killed", "fault")
                    scheduler.end_process(process, -signal.SIGKILL)

        scheduler.after(crash.delay, kill)

    def _wrap(self, step: Step, rank: int) -> Wrapper:
        """Do what native/slurm/spank.c does."""
        rules = self._cluster.rules_file(step.job.nodes[0])
        if not rules.exists():
            scheduler.fail(f"P14: the runner has not sent {step.job.nodes[0].name} its rules")
            raise ViolationError
        _partition, _account, _user, wait, *_ = rules.read_text().split()
        return Wrapper(step, rank, int(wait))

    def _job_of(self, copy: JobCopy) -> SlurmJob:
        """Return the last of a copy's jobs that has started."""
        controller = self._with_us if copy in self._ours else self._without_us
        return next(job for job in reversed(controller.jobs.values()) if job.copy is copy and job.started)

    def _submit(self, copy: JobCopy, *, is_protected: bool) -> None:
        copy.arrange_restart = self._arrange_restart
        (self._with_us if is_protected else self._without_us).submit(copy, uses_srun=self._uses_srun)

    def _arrange_restart(self, attempt: Attempt) -> None:
        job = self._job_of(attempt.copy)
        if attempt.copy.kind.handler is Handler.REQUEUES:
            job.controller.requeue(job)
        else:
            first = next(rank for rank in attempt.ranks if rank.number == 0)
            job.controller.submit_successor(job, first.process.pid)

    def _ask_if_protected(self, interruption: Interruption) -> None:
        self._with_us.grace = interruption.episode.grace
        super()._ask_if_protected(interruption)

    def _struck_job(self, interruption: Interruption) -> SlurmJob:
        job = self._job_of(interruption.attempt.copy)
        job.queued = interruption.episode.queued
        started = job.started
        interruption.lasts = lambda: job.started == started and bool(job.nodes)
        return job

    def _preempt(self, interruption: Interruption) -> None:
        job = self._struck_job(interruption)
        job.controller.preempt(job, interruption.episode.grace)

    def _requeue(self, interruption: Interruption) -> None:
        job = self._struck_job(interruption)
        job.controller.requeue(job)

    def _suspend(self, interruption: Interruption) -> None:
        job = self._job_of(interruption.attempt.copy)
        job.controller.suspend(job, interruption.episode.away)

    def _machine_of(self, interruption: Interruption) -> Machine:
        nodes = self._job_of(interruption.attempt.copy).nodes
        return nodes[interruption.episode.rank % len(nodes)] if nodes else super()._machine_of(interruption)

    def _begin_outage(self, interruption: Interruption) -> None:
        job = self._struck_job(interruption)
        outage = self._outages[len(job.copy.interruptions) - 1]
        # On another node than the script's, Slurm would let the step fail, and not requeue the job.
        is_at_script = outage is Outage.SLURMD_REPLACED and job.nodes
        machine = job.nodes[0] if is_at_script else self._machine_of(interruption)
        if job.copy in self._ours:
            self.struck[outage.name.lower()] += 1
        away = interruption.episode.away
        NodeOutage(job.controller, machine, away, self._cluster.power_off, self._power_cycle).begin(outage)
        if outage is Outage.FENCED and job.copy in self._ours:
            scheduler.after(self._fenced_after, partial(self._cluster.confirm_death, machine))

    def _id_in_status(self, copy: JobCopy) -> str:
        return str(self._job_of(copy).number)
