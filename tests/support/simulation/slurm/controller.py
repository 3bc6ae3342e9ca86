"""A model of slurmctld and slurmstepd: the queue, preemption, requeues, failed nodes, and a job's steps."""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from cw_snapshot.coordinator.config import node_lists
from tests.support.simulation.scheduler import Machine, Process, scheduler
from tests.support.simulation.slurm.plan import SlurmSite
from tests.support.simulation.twins.job import Attempt, JobCopy, Memory, Rank
from tests.support.simulation.twins.plan import Phase

BATCH = "batch"
REQUEUE_LIMIT = "launch failure limit exceeded requeued held"
_TIME_LIMIT = 86400.0
_LEAVES_WITHIN = 4.0
"""The seconds for which wrappers may keep the nodes once Slurm has ended a job, and its ranks are gone."""
_SCRIPT_SECONDS = 0.3
"""From a script's start to that of its step, and from that step's end to its own."""


class Task(Protocol):
    """A child of slurmstepd."""

    process: Process
    has_launched: bool
    """False for a wrapper that has neither started its command, nor had an answer from its agent."""

    def terminate(self) -> None:
        """Send it Slurm's SIGTERM."""

    def kill(self) -> None:
        """Kill all processes of its cgroup."""

    def members(self) -> list[Process]:
        """Return the processes of its cgroup."""


@dataclass
class NodeState:
    """What the controller knows of a node, and whether it could reach it."""

    is_down: bool = False
    flags: set[str] = field(default_factory=set)
    reason: str = ""
    reason_at: float = 0.0
    has_slurmd: bool = True
    booted: float = -1000.0
    slurmd_started: float = -990.0


@dataclass(eq=False)
class Step:
    job: SlurmJob
    name: str
    command: list[str]
    nodes: Sequence[Machine]
    variables: dict[str, str] = field(default_factory=dict)
    tasks: list[Task] = field(default_factory=list)
    statuses: list[int] = field(default_factory=list)
    """Of the tasks whose end has been reported. A dead node reports none."""
    attempt: Attempt | None = None
    """The one that its tasks have started from the top."""

    @property
    def has_ended(self) -> bool:
        return len(self.statuses) == len(self.nodes)

    def start_rank(self, number: int) -> Rank:
        copy = self.job.copy
        is_server = copy.kind.server and self.name == "0"
        if is_server:
            self.attempt = Attempt(copy, Memory(self.command, is_lone_server=True))
        else:
            self.job.controller.end_strays(self)
        self.attempt = self.attempt or copy.start_from_the_top(None if self.name == BATCH else self.command)
        is_trainer = copy.kind.server and not is_server
        if is_trainer:
            self.attempt.add_server(self.job.server)
        rank = Rank(self.attempt, 1 if is_trainer else number, self.nodes[number])
        rank.resume()
        return rank


class Script:
    """The shell of a batch script whose one command is `srun`. It has no trap, and exits as srun does."""

    def __init__(self, batch: Step, variables: dict[str, str]) -> None:
        self.process = scheduler.new_process(batch.nodes[0], "sh")
        batch.job.script = self
        self.later(partial(batch.job.srun, variables))

    def later(self, go_on: Callable[[], object]) -> None:
        """Go on to the next line, as soon as no suspension prevents that."""

        def try_line() -> None:
            if self.process.alive:
                self.process.held_back.append(try_line) if self.process.stalled else go_on()

        scheduler.after(_SCRIPT_SECONDS, try_line)


@dataclass(eq=False)
class SlurmJob:
    controller: Controller
    number: int
    copy: JobCopy
    uses_srun: bool
    submitted: float
    submit_session: int = 1
    state: str = "PENDING"
    next_state: str = ""
    """While it is COMPLETING."""
    restarts: int = 0
    nodes: list[Machine] = field(default_factory=list)
    steps: dict[str, Step] = field(default_factory=dict)
    script: Script | None = None
    started: float = 0.0
    ends: float = 0.0
    preempted: float = 0.0
    queued: float = 0.0
    """For how long it waits for nodes when it is pending next."""
    predecessor: SlurmJob | None = None
    batch_flag: int = 1
    """One more than the requeues that count towards `MaxBatchRequeue`."""
    is_held: bool = False
    is_suspended: bool = False
    """Only while it is RUNNING."""
    is_marked: bool = False
    """GRACE_PREEMPT, since Slurm 24.05. A notice sets it. Only `requeue_at_exit` clears it."""
    failed_node: str = ""
    excluded: str = ""
    """Its `ExcNodeList`."""
    strays: list[Task] = field(default_factory=list)
    """Those of earlier attempts, on nodes for which the controller has not waited."""

    @property
    def tasks(self) -> list[Task]:
        return [task for step in self.steps.values() for task in step.tasks]

    @property
    def has_ended(self) -> bool:
        return self.state not in ("PENDING", "RUNNING", "COMPLETING")

    @property
    def server(self) -> Rank | None:
        """The rank in step 0 of a job with a `Server`, if that has no trainer yet."""
        processes = [process for task in self.steps["0"].tasks for process in task.members()]
        ranks = (rank for attempt in self.copy.lone_servers for rank in attempt.living())
        return next((rank for rank in ranks if rank.process in processes), None)

    def srun(self, variables: dict[str, str]) -> None:
        if self.state != "RUNNING":
            return
        if self.copy.kind.server:
            self.controller.launch(Step(self, "0", ["serve"], self.nodes[:1], variables))
            self._await_server(self.script, variables, self.copy.kind.server.starts_in)
        else:
            self.controller.launch(Step(self, "0", self.copy.command(), self.nodes, variables))

    def _await_server(self, script: Script, variables: dict[str, str], seconds_left: float) -> None:
        if self.state != "RUNNING" or script is not self.script:
            return
        if self.steps["0"].has_ended:
            scheduler.end_process(script.process, 1)
        elif seconds_left > 0:
            worked = _SCRIPT_SECONDS if self.server and self.server.runs else 0
            script.later(partial(self._await_server, script, variables, seconds_left - worked))
        else:
            self.controller.launch(Step(self, "1", self.copy.command(), self.nodes[1:], variables))


class PlainTask:
    """A task that no plugin has wrapped."""

    has_launched = True

    def __init__(self, step: Step, rank: int) -> None:
        self.process = start_command(step, rank, {}).process

    def terminate(self) -> None:
        if self.process.alive:
            scheduler.send_signal(self.process, signal.SIGTERM)

    def kill(self) -> None:
        scheduler.end_process(self.process, -signal.SIGKILL)

    def members(self) -> list[Process]:
        return [self.process]


def start_command(step: Step, rank: int, variables: dict[str, str]) -> Rank | Script:
    if step.name == BATCH:
        step.job.copy.run_first_lines()
    is_shell = step.name == BATCH and step.job.uses_srun
    return Script(step, variables) if is_shell else step.start_rank(rank)


class Controller:
    """:param start_task: starts the task of a step with a rank."""

    has_administrator = False
    """Whether somebody releases each hold at once."""

    def __init__(
        self, site: SlurmSite, nodes: Sequence[Machine], start_task: Callable[[Step, int], Task]
    ) -> None:
        self.site = site
        self.nodes = list(nodes)
        self.node_states = {node: NodeState() for node in nodes}
        self.jobs: dict[int, SlurmJob] = {}
        self.grace = 0
        """The partition's `GraceTime`."""
        self._start_task = start_task
        self._next_node = 0
        self._lost: set[Process] = set()
        """The tasks whose slurmstepd has died with them."""

    def _note(self, job: SlurmJob, text: str) -> None:
        scheduler.note(f"job {job.number} ({job.copy.name}) {text}", "slurm")

    def _later(self, seconds: float, job: SlurmJob, event: Callable[[], object]) -> None:
        """Call `event`, unless the job has another state or attempt by then."""
        before = (job.state, job.restarts)
        scheduler.after(seconds, lambda: (job.state, job.restarts) == before and event())

    def jobs_on(self, node: Machine) -> list[SlurmJob]:
        return [job for job in self.jobs.values() if node in job.nodes and job.state == "RUNNING"]

    def living_tasks(self, node: Machine) -> list[Task]:
        tasks = (task for job in self.jobs.values() for task in (*job.tasks, *job.strays))
        return [task for task in tasks if task.process.alive and task.process.machine is node]

    def _reachable(self, tasks: Sequence[Task]) -> list[Task]:
        """Return those that live, and to which a slurmd passes on the controller's signals."""
        return [
            task for task in tasks if task.process.alive and self.node_states[task.process.machine].has_slurmd
        ]

    # -- starts -------------------------------------------------------------------------

    def submit(self, copy: JobCopy, *, uses_srun: bool) -> SlurmJob:
        job = SlurmJob(self, len(self.jobs) + 1, copy, uses_srun, scheduler.now)
        self.jobs[job.number] = job
        self._later(0.1, job, partial(self._schedule, job))
        return job

    def submit_successor(self, job: SlurmJob, session: int) -> None:
        successor = self.submit(job.copy, uses_srun=job.uses_srun)
        successor.submit_session = session
        successor.predecessor = job
        self._note(job, f"submits job {successor.number}")

    def free_nodes(self, excluded: str, copy: JobCopy | None = None) -> list[Machine]:
        """Return the nodes that a job could get, in the order in which it would."""
        taken = {node for other in self.jobs.values() if other.copy is not copy for node in other.nodes}
        taken |= {node for node, state in self.node_states.items() if state.is_down or state.flags}
        names = node_lists.parse(excluded) if excluded else ()
        in_turn = self.nodes[self._next_node :] + self.nodes[: self._next_node]
        return [node for node in in_turn if node not in taken and node.name not in names]

    def set_state(self, node: Machine, state: str, reason: str) -> None:
        """Drain a node, or set it down."""
        scheduler.note(f"{node.name} is set to {state}: {reason}", "slurm")
        known = self.node_states[node]
        known.reason = reason
        known.reason_at = scheduler.now
        if state == "DRAIN":
            known.flags.add(state)
        else:
            known.is_down = True
            self.fail_node(node)

    def _schedule(self, job: SlurmJob) -> None:
        free = self.free_nodes(job.excluded, job.copy)
        predecessor = job.predecessor
        # A real Slurm starts a requeued job only after two minutes, by when KillWait is over.
        must_wait = job.is_held or self._reachable(job.strays) or (predecessor and predecessor.nodes)
        if len(free) < job.copy.kind.ranks or must_wait:
            self._later(1, job, partial(self._schedule, job))
            return
        if predecessor:  # it waits for nodes as long as a requeued job would
            job.predecessor = None
            self._later(predecessor.queued, job, partial(self._schedule, job))
            return

        job.nodes = sorted(free[: job.copy.kind.ranks], key=self.nodes.index)
        self._next_node = (self._next_node + 1) % len(self.nodes)
        job.state = "RUNNING"
        job.started = scheduler.now
        job.ends = scheduler.now + _TIME_LIMIT if self.site.has_time_limit else 0.0
        self._note(job, f"starts on {','.join(node.name for node in job.nodes)}")
        job.copy.reach(Phase.START)
        self.launch(Step(job, BATCH, ["slurm_script"], job.nodes[:1]))

    def launch(self, step: Step) -> None:
        step.job.steps[step.name] = step
        for rank, node in enumerate(step.nodes):
            if self.node_states[node].has_slurmd:
                task = self._start_task(step, rank)
                step.tasks.append(task)
                task.process.at_exit.append(partial(self._on_exit, step, task.process))

    # -- ends ---------------------------------------------------------------------------

    def _on_exit(self, step: Step, process: Process) -> None:
        if process.machine.up and process not in self._lost:
            scheduler.after(0.02, partial(self._report_exit, step, process.status))

    def _report_exit(self, step: Step, status: int) -> None:
        job = step.job
        step.statuses.append(status)
        if job.steps.get(step.name) is not step:
            return
        if job.state == "COMPLETING":
            self._release_if_idle(job)
        elif step.name == BATCH:
            self._on_script_exit(job, status)
        elif step.has_ended and not (job.copy.kind.server and step.name == "0"):
            worst = max(128 - status if status < 0 else status for status in step.statuses)
            job.script.later(partial(scheduler.end_process, job.script.process, worst))

    def _on_script_exit(self, job: SlurmJob, status: int) -> None:
        if not job.is_marked:
            self._deallocate(job, "FAILED" if status else "COMPLETED")
        elif self.site.requeues:
            self.requeue_at_exit(job)
        else:
            self._deallocate(job, "PREEMPTED")

    def requeue_at_exit(self, job: SlurmJob) -> None:
        """Requeue a job whose script has ended or is missing (_job_complete of slurmctld/job_mgr.c)."""
        # We leave a hold after a failed launch to the administrator, as the reference says.
        is_attended = self.has_administrator or not any(task.has_launched for task in job.steps[BATCH].tasks)
        job.is_marked = False
        job.batch_flag += 1
        self.requeue(job)
        if job.batch_flag > self.site.max_batch_requeue:
            job.batch_flag = 1
            self._note(job, f"is held: {REQUEUE_LIMIT}")
            job.is_held = not is_attended
            job.copy.hold = REQUEUE_LIMIT if job.is_held else ""

    def release(self, job: SlurmJob) -> None:
        self._note(job, "is released")
        job.is_held = False
        job.copy.hold = ""

    def suspend(self, job: SlurmJob, seconds: float) -> None:
        if job.state != "RUNNING" or job.is_suspended:
            return
        self._note(job, "is suspended")
        job.is_suspended = True
        for task in self._reachable(job.tasks):
            for process in task.members():
                process.stalled = True
        self._later(seconds, job, partial(self._thaw, job))

    def _thaw(self, job: SlurmJob) -> None:
        if not job.is_suspended:
            return
        self._note(job, "is no longer suspended")
        job.is_suspended = False
        for task in job.tasks:
            for process in task.members():
                scheduler.end_stall(process)
        for rank in [rank for attempt in job.copy.attempts for rank in attempt.living()]:
            rank.wake()

    def signal_script(self, job: SlurmJob, number: int, *, with_steps: bool) -> None:
        steps = [step for step in job.steps.values() if with_steps or step.name == BATCH]
        for task in self._reachable([task for step in steps for task in step.tasks]):
            task.kill() if number == signal.SIGKILL else task.terminate()

    def preempt(self, job: SlurmJob, grace: int) -> None:
        """Begin the grace time. Slurm signals the steps, but not the batch script."""
        if job.state != "RUNNING" or job.preempted:
            return
        self._thaw(job)
        self.grace = grace
        job.preempted = scheduler.now
        job.is_marked = self.site.preempts_early_exits
        job.ends = job.ends and scheduler.now + grace
        for step in job.steps.values():
            for task in self._reachable(step.tasks) if step.name != BATCH else ():
                task.terminate()
        self._later(grace + self.site.lateness, job, partial(self._end_grace_time, job))

    def _end_grace_time(self, job: SlurmJob) -> None:
        self.requeue(job) if self.site.requeues else self._deallocate(job, "PREEMPTED")

    def fail_node(self, node: Machine) -> None:
        for job in self.jobs_on(node):
            job.failed_node = node.name
            self.requeue(job)
        self.release_idle_jobs()

    def release_idle_jobs(self) -> None:
        for job in self.jobs.values():
            self._release_if_idle(job)

    def lose_tasks(self, node: Machine) -> None:
        for task in self.living_tasks(node):
            self._lost.add(task.process)
            task.kill()

    def end_strays(self, starting: Step) -> None:
        """Let nothing be left of a job's earlier attempts when it starts from the top.

        In truth it would run beside them, with us as without us. The model could not tell their work apart.
        """
        for task in starting.job.strays:
            if task not in starting.tasks:  # Slurm may have given up this very step a moment ago
                task.kill()

    def requeue(self, job: SlurmJob) -> None:
        """Requeue a job that runs or has ended."""
        if "PENDING" in (job.state, job.next_state):
            return
        job.restarts += 1
        job.submitted = scheduler.now
        self._deallocate(job, "PENDING")

    def cancel(self, job: SlurmJob) -> None:
        if not job.has_ended:
            self._deallocate(job, "CANCELLED")

    def _deallocate(self, job: SlurmJob, next_state: str) -> None:
        was_running = job.state == "RUNNING"
        self._thaw(job)
        job.state = "COMPLETING"
        job.next_state = next_state
        job.ends = scheduler.now
        self._note(job, f"is COMPLETING, and then {next_state}")
        if was_running:
            for task in self._reachable(job.tasks):
                task.terminate()
                scheduler.after(self.site.kill_wait, task.kill)
        scheduler.after(0.02, partial(self._release_if_idle, job))

    def _release_if_idle(self, job: SlurmJob) -> None:
        awaited = [task for task in job.tasks if not self.node_states[task.process.machine].is_down]
        if job.state != "COMPLETING" or any(task.process.alive for task in awaited):
            return
        # Each node must confirm the job's end, until it is set down (job_epilog_complete of job_mgr.c).
        states = [self.node_states[node] for node in job.nodes]
        if any(not (state.has_slurmd or state.is_down or state.flags) for state in states):
            return
        idle_since = max(
            [job.ends, *(rank.ended_at for attempt in job.copy.attempts for rank in attempt.ranks)]
        )
        is_reachable = all(state.has_slurmd and state.slurmd_started < idle_since for state in states)
        if is_reachable and scheduler.now > idle_since + _LEAVES_WITHIN:
            scheduler.fail(
                f"P15 nodes: {job.copy.name} has kept its nodes {scheduler.now - idle_since:.0f} s too long"
            )
        job.state = job.next_state
        job.next_state = ""
        job.nodes = []
        job.strays += [task for task in job.tasks if task.process.alive]
        job.steps = {}
        job.failed_node = ""
        self._note(job, f"is {job.state}")
        if job.state == "PENDING":
            job.preempted = 0.0
            self._later(job.queued, job, partial(self._schedule, job))
        own_jobs = [other for other in self.jobs.values() if other.copy is job.copy]
        have_ended = all(other.has_ended for other in own_jobs)
        job.copy.final_state = own_jobs[-1].state if have_ended else ""
