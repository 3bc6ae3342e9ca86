"""Injects faults into a site, and ends them.

Each fault is a generator that yields while it waits. The round advances them in turn, so they overlap.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.lab.slurm_failures import forget_node_states, mark_off
from tests.support.lab.slurm_site import ADMIN, SlurmSite
from tests.support.slurm_soak.jobs import ChainJob
from tests.support.slurm_soak.plan import PlannedEvent

PATIENCE = 400
"""The seconds after which something is stuck. It is there to end a hang, also on a busy machine."""
AGENT, RUNNER, STORE = "cw-snapshot-agent", "cw-snapshot-policy", "etcd"
POWER_SAVING = "SuspendProgram=/bin/true\nResumeProgram=/bin/true\nSuspendTime=86400\nSuspendTimeout=2\n"
_MISSING_AFTER = 23
"""Slurm misses a script only BatchStartTimeout plus MessageTimeout after it has last heard of it."""
_KILL_RETRY_SECONDS = 12
"""For ten seconds, Slurm tries to tell a dead slurmd to kill its jobs (slurm_send_addr_recv_msgs). If a new
slurmd gets that after a job has started there again, the job loses the node, and its srun waits for ever.
"""
_UNRELIABLE = """#!/bin/sh
fail() {{ echo 'error: Socket timed out on send/recv operation' >&2; exit 1; }}
[ -e {flags}/{name} ] && fail
case "$*" in
*show\\ partition*) grep -qaz '^agent$' /proc/$PPID/cmdline && rmdir {flags}/once 2>/dev/null && fail
esac
exec {real} "$@"
"""


def make_requests_unreliable(site: SlurmSite) -> None:
    """Put programs that can fail in front of Slurm's, for our daemons only."""
    (site.folder / "failing").mkdir()
    for name in ("scontrol", "squeue"):
        draft = site.folder / name
        draft.write_text(
            _UNRELIABLE.format(flags=site.folder / "failing", name=name, real=site.slurm.bin / name)
        )
        draft.chmod(0o755)
        draft.rename(site.site.folder / "bin" / name)


def _commands_on(site: SlurmSite, node: str, file: str = "cmdline") -> dict[int, str]:
    """Return the command lines or names of a node's processes, by pid."""
    network = Path(f"/proc/{(site.site.folder / node / 'pid').read_text()}/ns/net")
    commands = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "ns/net").samefile(network):
                commands[int(process.name)] = (process / file).read_text()
    return commands


def helpers(site: SlurmSite, job: ChainJob, module: str) -> list[int]:
    """Return the pids of each `saver` or `restorer` on a job's first node."""
    names = _commands_on(site, job.nodes[0], "comm")
    return [pid for pid, name in names.items() if name == f"cw-{module}\n"]


def _kill_shepherds(site: SlurmSite, node: str) -> None:
    """Kill the child that each srun forks to cancel its step if srun is killed (`_shepherd_spawn`).

    A returning slurmd kills both, in a race. Step numbers begin anew after a requeue, so a shepherd that is
    quick enough cancels the next attempt's step on another node. That fails twins as well.
    """
    sruns = [pid for pid, command in _commands_on(site, node).items() if command.startswith("srun\0")]
    for pid in sruns:
        with suppress(OSError):
            if int(Path(f"/proc/{pid}/stat").read_text().split()[3]) in sruns:
                os.kill(pid, signal.SIGKILL)


def until(what: str, condition: Callable[[], object]) -> Iterator[None]:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"stuck: not within {PATIENCE} s: {what}"
        yield


def pause(seconds: float, unless: Callable[[], object] = bool) -> Iterator[None]:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline and not unless():
        yield


class SiteFaults:
    """:param jobs: faults aim at the nodes of the first."""

    def __init__(self, site: SlurmSite, jobs: list[ChainJob]) -> None:
        self._site = site
        self._jobs = jobs
        self.broken: set[str] = set()
        """The nodes that a fault has in hand."""
        self.cut_off: set[str] = set()
        """Those of them that stay away until their jobs have gone elsewhere."""
        self.unused: list[str] = []
        """The faults that have met nothing."""
        self.settled_at: dict[str, float] = {}
        """When each node that was set down may get its jobs again."""

    # -- what Slurm and people do --------------------------------------------------------

    def preemption(self, _: PlannedEvent) -> Iterator[None]:
        node = self._jobs[0].nodes[0]
        leaving = self._leaving(node)
        urgent = self._site.preempt(node)
        yield from leaving
        self._site.end_preemption(urgent)

    def owners_requeue(self, _: PlannedEvent) -> Iterator[None]:
        for job in self._jobs:
            if job.has_nodes:
                self._control("requeue", job.id)
        yield from pause(1)

    def take_and_stop(self, _: PlannedEvent) -> Iterator[None]:
        """It may be refused, as during a restore."""
        ours = [job for job in self._jobs if not job.is_twin]
        attempts = [job.attempt for job in ours]
        takes = [f"cw-snapshot take {job.step_id} --stop --max-pause 120s && echo {job.id} &" for job in ours]
        printed = yield from self._command(ADMIN, " ".join([*takes, "wait"]))
        for job, attempt in zip(ours, attempts, strict=True):
            if job.id in printed.splitlines():
                yield from self._requeued(job, attempt)

    def suspension(self, event: PlannedEvent) -> Iterator[None]:
        for job in self._jobs:
            self._control("suspend", job.id)
        yield from pause(event.seconds)
        for job in self._jobs:
            self._control("resume", job.id)

    # -- nodes ---------------------------------------------------------------------------

    def node_death(self, event: PlannedEvent) -> Iterator[None]:
        with self._node(event.rank) as node:
            self._crash(node)
            yield from pause(event.seconds / 3)
            yield from self._set_state(node, "DOWN")
            yield from pause(event.seconds)
            yield from self._start(node, AGENT)
            yield from self._start_slurmd(node)

    def reboot(self, event: PlannedEvent) -> Iterator[None]:
        """The agent is back, and finds no step, while Slurm still lists the jobs as running."""
        with self._node(event.rank) as node:
            self._crash(node)
            yield from self._start(node, AGENT)
            yield from pause(event.seconds)
            yield from self._set_state(node, "DOWN")
            yield from self._start_slurmd(node)

    def replaced_slurmd(self, event: PlannedEvent) -> Iterator[None]:
        """The node is never down: Slurm finds its jobs missing when the new slurmd registers."""
        with self._node(0) as node:
            self._crash(node)
            attempts = self._attempts_on(node)
            youngest = max((job.since for job in attempts), default=0)
            yield from pause(max(event.seconds, youngest + _MISSING_AFTER - time.time()))
            yield from self._start_slurmd(node)
            yield from self._start(node, AGENT)

            def are_requeued() -> bool:
                return all(job.attempt > attempt or job.has_ended for job, attempt in attempts.items())

            yield from pause(20, unless=are_requeued)
            if not are_requeued():  # Slurm looks only once, so an administrator has to step in
                self.unused.append("replaced_slurmd")
                self._site.slurm.kill_slurmd(node)
                yield from self._set_state(node, "DOWN")
                yield from self._start_slurmd(node)

    def slurmd_death(self, _: PlannedEvent) -> Iterator[None]:
        """The tasks and the agent live on, while Slurm starts the jobs elsewhere."""
        with self._node(0) as node:
            self.cut_off.add(node)
            self._site.slurm.kill_slurmd(node)
            yield from self._set_state(node, "DOWN")

            def may_return() -> bool:
                """A new slurmd kills the old tasks. It is early only if the jobs have no other place."""
                return len(self.cut_off) > 1 or all(job.works(5) or job.has_ended for job in self._jobs)

            yield from until(f"the jobs work without {node}", may_return)
            _kill_shepherds(self._site, node)
            yield from self._start_slurmd(node)

    def power_down(self, event: PlannedEvent) -> Iterator[None]:
        """As a cloud's cluster manager does to an unhealthy node that still answers."""
        with self._node(event.rank) as node:
            self.cut_off.add(node)
            yield from self._set_state(node, "POWER_DOWN_FORCE")
            yield from until(f"{node} is off", lambda: "~" in self._node_state(node))
            self._crash(node)
            yield from self._start(node, AGENT)
            yield from self._start_slurmd(node)

    # -- what only a policy that heals answers -------------------------------------------

    def drain(self, event: PlannedEvent) -> Iterator[None]:
        """The jobs ask for their nodes by name, so they leave only at a deadline. Their twins stay."""
        with self._node(event.rank) as node:
            self.cut_off.add(node)
            attempts = {job: attempt for job, attempt in self._attempts_on(node).items() if not job.is_twin}
            yield from self._command(ADMIN, f"cw-snapshot cluster drain {node} --deadline 1s")
            for job, attempt in attempts.items():
                yield from self._requeued(job, attempt)
            yield from self._command(ADMIN, f"cw-snapshot cluster resume {node}")

    def failed_health_check(self, event: PlannedEvent) -> Iterator[None]:
        """Only the first job fails. Its twin would not come back."""
        job = self._jobs[0]
        with self._node(event.rank) as node:
            self.cut_off.add(node)
            requeued = self._requeued(job, job.attempt)
            self._control("update", f"NodeName={node}", "State=DRAIN", "Reason=NHC: a GPU is missing")
            # A launcher's worker is the younger.
            os.kill(max(job.pids_among(_commands_on(self._site, node))), signal.SIGABRT)
            yield from requeued
            self._control("update", f"NodeName={node}", "State=RESUME")

    def power_loss(self, event: PlannedEvent) -> Iterator[None]:
        """Nobody but the policy sets the node down."""
        with self._node(event.rank) as node:
            leaving = self._leaving(node)
            self._crash(node)
            mark_off(self._site, node)
            yield from leaving
            self.settled_at[node] = time.time() + _KILL_RETRY_SECONDS
            yield from pause(_KILL_RETRY_SECONDS)
            forget_node_states(self._site)
            yield from self._start(node, AGENT)
            yield from self._start_slurmd(node)

    # -- our daemons, and their requests -------------------------------------------------

    def agent_death(self, event: PlannedEvent) -> Iterator[None]:
        with self._node(event.rank) as node:
            yield from self._kill_unit(node, AGENT, event.seconds)

    def runner_death(self, event: PlannedEvent) -> Iterator[None]:
        return self._kill_unit(ADMIN, RUNNER, event.seconds)

    def store_death(self, event: PlannedEvent) -> Iterator[None]:
        return self._kill_unit(ADMIN, STORE, event.seconds)

    def failing_scontrol(self, event: PlannedEvent) -> Iterator[None]:
        return self._fail_requests("scontrol", event.seconds)

    def failing_squeue(self, event: PlannedEvent) -> Iterator[None]:
        return self._fail_requests("squeue", event.seconds)

    def one_failed_scontrol(self, _: PlannedEvent) -> Iterator[None]:
        """An agent's next question about a partition fails. It asks that at a notice."""
        flag = self._site.folder / "failing/once"
        flag.mkdir()
        yield from self._leaving(self._jobs[0].nodes[0])
        if flag.exists():
            flag.rmdir()
            self.unused.append("one_failed_scontrol")

    # -- their parts ---------------------------------------------------------------------

    def _control(self, *words: str) -> None:
        """Slurm may refuse, since another fault has come first."""
        self._site.slurm.run("scontrol", *words, check=False)

    @contextmanager
    def _node(self, rank: int) -> Iterator[str]:
        """Take a node of the first job in hand, or another if an earlier fault still has that."""
        wanted = (self._jobs[0].place[rank], *self._jobs[0].place, *self._site.nodes)
        node = next(node for node in wanted if node not in self.broken)
        self.broken.add(node)
        yield node
        self.broken.remove(node)
        self.cut_off.discard(node)

    def _attempts_on(self, node: str) -> dict[ChainJob, int]:
        return {job: job.attempt for job in self._jobs if job.has_nodes and node in job.nodes}

    def _requeued(self, job: ChainJob, attempt: int) -> Iterator[None]:
        return until(f"{job} is requeued", lambda: job.attempt > attempt or job.has_ended)

    def _leaving(self, node: str) -> Iterator[None]:
        """Wait until the jobs that have a node now are requeued."""
        attempts = self._attempts_on(node)
        return (None for job, attempt in attempts.items() for _ in self._requeued(job, attempt))

    def _node_state(self, node: str) -> str:
        return self._site.slurm.run("sinfo", "-hn", node, "-pmain", "-o%t").strip()

    def _set_state(self, node: str, state: str) -> Iterator[None]:
        leaving = self._leaving(node)
        self._site.slurm.run(
            "scontrol", "update", f"NodeName={node}", f"State={state}", "Reason=Not responding"
        )
        self.settled_at[node] = time.time() + _KILL_RETRY_SECONDS
        yield from leaving

    def _crash(self, node: str) -> None:
        self._site.site.kill_all(node)
        self._site.slurm.kill_slurmd(node)
        self._site.slurm.clear_spool(node)

    def _start_slurmd(self, node: str) -> Iterator[None]:
        """The node returns when that has registered (ReturnToService=2)."""

        def started() -> list[str]:
            facts = self._site.slurm.run("scontrol", "show", "node", node).split()
            return [fact for fact in facts if fact.startswith("SlurmdStartTime")]

        before = started()
        self._site.slurm.start_slurmd(node)
        yield from until(f"slurmd of {node} has registered", lambda: started() != before)

    def _command(self, machine: str, line: str):
        """Run a shell's line without holding up the other faults, and return its output."""
        output = self._site.home / f"command-{time.monotonic_ns()}.out"
        with output.open("w") as file:
            words = [*self._site.site.login(machine), line]
            process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
        try:
            yield from until(f"`{line}` ends", lambda: process.poll() is not None)
        finally:
            process.kill()
            process.wait()
        return output.read_text()

    def _start(self, machine: str, unit: str) -> Iterator[None]:
        """Start a killed unit as systemd does, also again if it fails. Its old log is kept."""
        log = self._site.site.folder / machine / f"{unit}.log"
        for _ in range(5):
            with log.with_suffix(".old").open("a") as old:
                old.write(log.read_text(errors="replace"))
            log.with_suffix(".pid").unlink(missing_ok=True)
            printed = yield from self._command(machine, f"systemctl enable --now {unit} && echo started")
            if printed.endswith("started\n"):
                return
            yield from pause(5)
        raise AssertionError(f"{unit} does not start on {machine}: {printed}")

    def _kill_unit(self, machine: str, unit: str, seconds: float) -> Iterator[None]:
        self._site.signal_unit(machine, unit, signal.SIGKILL)
        yield from pause(seconds)
        yield from self._start(machine, unit)

    def _fail_requests(self, program: str, seconds: float) -> Iterator[None]:
        flag = self._site.folder / "failing" / program
        flag.touch()
        yield from pause(seconds)
        flag.unlink()


def stall(pids: list[int], job: ChainJob, seconds: float) -> Iterator[None]:
    """Hold up a job's restorer until the job has lost its nodes, as if it had much to restore."""
    attempt = job.attempt

    def send(number: int) -> None:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    send(signal.SIGSTOP)
    yield from pause(seconds, unless=lambda: job.attempt > attempt)
    send(signal.SIGCONT)
