"""cw-task and cw-reaper: native/slurm/supervisor.c. Methods are named as there.

Left out are all signals but Slurm's SIGTERM, the variables for GPUs, `--snapshot-from`, and the question
`over`.
"""

from __future__ import annotations

import math
import os
import signal
from collections import deque
from collections.abc import Callable
from typing import NoReturn

from tests.support.simulation.containers.sockets import PacketSocket
from tests.support.simulation.containers.standby import containers
from tests.support.simulation.job import Cause
from tests.support.simulation.scheduler import Machine, Process, scheduler
from tests.support.simulation.slurm.controller import BATCH, Script, Step, start_command
from tests.support.simulation.twins.job import Rank

_STEPS_VARIABLE = "SLURM_CW_SNAPSHOT_STEPS"
_TETHER_DESCRIPTOR = 7
_BETWEEN_QUESTIONS = 0.5
_UNTIL_RECEIPT = 2.0
_UNTIL_ANSWER = 15.0
_AGENTS_RESTART = 10.0
_SUSPENSION = 2.0
_AFTER_AGENTS_LIMIT = 5.0
_WAITING, _AFRESH, _STARTED, _RESTORED, _TERMINATING, _EXITED = "wfsrte"
_UNKNOWN, _JUDGED, _SAVED, _EXCHANGED = "-JSX"

listeners: dict[Machine, Callable[[PacketSocket], None]] = {}
"""What accepts a connection to slurm.sock, on each node whose agent listens."""
parents: dict[int, Process] = {}
"""By pid, the parent of each process below a slurmstepd. A restored tree has none."""


def _is_readable(socket: PacketSocket | None) -> bool:
    return socket is not None and bool(socket.messages or socket._peer_is_done)


def _wait_status(status: int) -> int:
    return -status if status < 0 else status << 8


class Wrapper:
    """One wrapped task. Its `process` is cw-task, and `reaper` does the work.

    :param wait: the rule's `resume_wait`, in seconds.
    """

    def __init__(self, step: Step, rank: int, wait: int) -> None:
        machine = step.nodes[rank]
        self.step = step
        self.copy = step.job.copy
        self.daemon = scheduler.new_process(machine, "slurmstepd", argv=[str(step.job.number), step.name])
        self.process = scheduler.new_process(machine, "cw-task")
        self.reaper = scheduler.new_process(machine, "cw-reaper")
        self.trees: list[Rank] = []
        self.child: Rank | Script | None = None
        self.offered_tether: PacketSocket | None = None
        self.mark = _UNKNOWN
        """The byte of the memfd that the agent writes."""
        self.has_launched = False
        self._rank = rank
        self._wait = wait
        self._restarts = step.job.restarts if step.name == BATCH else 0
        self._variables: dict[str, str] = {}
        self._state = self._shown_state = _UNKNOWN
        self._tether: PacketSocket | None = None
        self._init: Rank | None = None
        self._signals: deque[int] = deque()
        self._has_had_tree = self._is_saved = self._has_agent = self._is_afresh = False
        self._holds_term = self._has_passed_term = self._holds_exit = False
        self._slurms_terms = self._exit_status = 0
        self.launched_at = 0.0
        self._began = scheduler.now
        self._give_up = scheduler.now + wait + _AFTER_AGENTS_LIMIT
        self._hold_until = self._due = 0.0
        self._term_limit = math.inf
        self._agent: PacketSocket | None = None
        parents[self.process.pid] = self.daemon
        parents[self.reaper.pid] = self.process
        containers[self.reaper.pid] = self
        self.reaper.at_exit.append(self._end_everything)
        self._thread = scheduler.start_thread(self._supervise, self.reaper)

    # -- the kernel and Slurm -----------------------------------------------------------

    @property
    def alive(self) -> bool:
        return self.reaper.alive

    def memfd(self) -> bytes:
        tether = _TETHER_DESCRIPTOR if self.offered_tether else -1
        numbers = f"1 {self._restarts} {self._rank} {len(self.step.nodes)} {tether} 0 {self._wait}"
        words = (f"{self._shown_state}{self.mark} {numbers} default", *self.step.command)
        return "".join(f"{word}\0" for word in words).encode()

    def terminate(self) -> None:
        self._signals.append(signal.SIGTERM)
        scheduler.wake(self._thread)

    def kill(self) -> None:
        scheduler.end_process(self.reaper, -signal.SIGKILL)

    def members(self) -> list[Process]:
        children = [*self.trees, *([self.child] if self.child else [])]
        return [self.reaper, *(child.process for child in children)]

    def _end_everything(self) -> None:
        """slurmstepd kills what is left in the step's cgroup, so no cw-init writes a status."""
        for tree in self.trees:
            tree.end(Cause.CONTAINER if self.reaper.machine.up else Cause.NODE)
        if self.child:
            scheduler.end_process(self.child.process, -signal.SIGKILL)
        self._close_agent()
        scheduler.end_process(self.process, self.reaper.status)
        scheduler.end_process(self.daemon, 0)

    def _end_with(self, status: int) -> NoReturn:
        scheduler.end_process(self.reaper, status)
        scheduler.block(None)
        raise AssertionError

    # -- the agent ----------------------------------------------------------------------

    def _set_state(self, state: str) -> None:
        self._state = state
        self._shown_state = _TERMINATING if self._has_passed_term and state != _EXITED else state
        if self._shown_state == _WAITING and self._is_afresh:
            self._shown_state = _AFRESH if self.child else _EXITED

    def _ask(self, word: str, number: int) -> PacketSocket | None:
        if self.reaper.machine not in listeners:
            return None
        ours, theirs = PacketSocket.pair()
        ours.put(f"{word} {number}".encode())
        listeners[self.reaper.machine](theirs)
        return ours

    def _close_agent(self) -> None:
        if self._agent:
            self._agent.close()
        self._agent = None

    def _tell_owner(self, text: str) -> None:
        if text and not self._rank:
            self.copy.tell(text)
            scheduler.note(f"cw-snapshot: {text}", self.reaper)

    # -- the task -----------------------------------------------------------------------

    def _launch(self) -> None:
        self.launched_at = scheduler.now
        self.has_launched = True
        self.child = start_command(self.step, self._rank, self._variables)
        parents[self.child.process.pid] = self.reaper
        self.child.process.at_exit.append(lambda: scheduler.wake(self._thread))
        if isinstance(self.child, Rank):
            self.trees.append(self.child)

    def _start_afresh(self) -> None:
        if self._is_afresh or self._has_had_tree or self._has_passed_term or self.mark == _EXCHANGED:
            return
        self._is_afresh = True
        self._launch()
        self._set_state(_WAITING)

    def _start(self) -> None:
        has_command = self._is_afresh and (self.child or self.mark != _EXCHANGED)
        self._tether = self.offered_tether = self._init = None
        self._is_afresh = False
        if not has_command:
            self._launch()
        self._set_state(_STARTED)
        if not self.child:
            self._on_end(self._exit_status)

    def _on_end(self, status: int) -> None:
        self.child = None
        if self._is_afresh and not self._has_passed_term:
            self._exit_status = status
            self._set_state(_WAITING)
            return
        self._is_saved = status == -signal.SIGKILL and self.mark == _SAVED
        if self._state == _RESTORED or self.mark != _UNKNOWN:
            agent = self._ask("terminated" if self._has_passed_term else "ended", _wait_status(status))
            if agent:
                scheduler.wait_until(lambda: agent._peer_is_done, agent._waiters, _UNTIL_RECEIPT)
                agent.close()
        if self._slurms_terms:
            may_return = self._slurms_terms == 1 and self._has_agent
        else:
            may_be_others_fault = status != 0 and (self._state == _RESTORED or self.mark == _JUDGED)
            may_return = may_be_others_fault or self._restarts > 0
        if not (self._is_saved or may_return):
            self._end_with(status)
        self._holds_exit = not self._is_saved
        self._exit_status = status
        self._holds_term = False
        self._close_agent()
        self._due = 0

    def _pass_on(self) -> None:
        self._has_passed_term = True
        self._set_state(self._state)
        target = self.child or self._init
        if target:
            scheduler.send_signal(target.process, signal.SIGTERM)
            return
        if self.step.name != BATCH:
            scheduler.sleep(1)
        self._end_with(-signal.SIGTERM)

    def _read_tether(self) -> None:
        while self._tether and self._tether.messages:
            word, *numbers = self._tether.recv().decode().split()
            self._init = None
            if word != "exit":
                self._init = self.trees[-1]
                self._init.process.at_exit.append(lambda: scheduler.wake(self._thread))
                self._has_had_tree = True
                continue
            code, number = map(int, numbers)
            if self._state == _RESTORED or number != signal.SIGKILL or self.mark == _SAVED:
                self._set_state(_RESTORED)
                self._on_end(-number if number else code)

    # -- events -------------------------------------------------------------------------

    def _release_term(self) -> None:
        self._holds_term = False
        self._close_agent()
        self._due = 0
        self._pass_on()

    def _on_fronts_signal(self) -> None:
        self._signals.popleft()
        self._slurms_terms += 1
        if self._is_saved or self._holds_exit:
            self._pass_on()
        elif self._holds_term:
            self._release_term()
        else:
            self._holds_term = True
            self._close_agent()
            self._due = 0

    def _fail(self) -> NoReturn:
        scheduler.note("cw-snapshot: an agent has failed while it resumed this step", self.reaper)
        self._end_with(1)

    def _give_up_waiting(self) -> None:
        self.offered_tether = None
        self._read_tether()
        if self._has_had_tree:
            self._fail()
        self._tell_owner(
            "starting from the top, because the node's agent or the cluster store does not answer; "
            "snapshots are kept. To go back to one: sbatch --snapshot-from"
        )
        self._start()

    def _on_answer(self, answer: str) -> None:
        word, _, rest = answer.partition(" ")
        now = scheduler.now
        self._has_agent |= self._holds_term and bool(word)
        if word == "received":
            self._due = now + _UNTIL_ANSWER
            return
        self._close_agent()
        self._due = now + _BETWEEN_QUESTIONS
        self.has_launched |= bool(word)
        if self._holds_term or self._holds_exit:
            if word == "pass" and rest:
                self._hold_until = now + float(rest)
            if word == "hold":
                self._term_limit = now + float(rest) if rest else self._term_limit
                self._hold_until = max(self._hold_until, now + _AGENTS_RESTART)
                self._set_state(_EXITED if self._holds_exit else self._state)
            elif word or now > self._hold_until:
                self._end_with(self._exit_status) if self._holds_exit else self._release_term()
        elif word in ("restoring", "afresh"):
            self._give_up = now + self._wait + _AFTER_AGENTS_LIMIT
            if word == "afresh":
                self._start_afresh()
        elif word == "restored":
            self._tell_owner(rest)
            self._set_state(_RESTORED)
        elif word == "fail":
            self._fail()
        elif word == "finished" and rest:
            wait_status, _, line = rest.partition(" ")
            self._tell_owner(line)
            self._end_with(os.waitstatus_to_exitcode(int(wait_status)))
        elif word == "start" and rest:
            steps, _, line = rest.partition(" ")
            if steps != "-":
                self._variables[_STEPS_VARIABLE] = steps
            self._tell_owner(line)
            self._start()
        elif not self._init and now > self._give_up:
            self._give_up_waiting()

    def _has_question(self) -> bool:
        return self._holds_term or self._holds_exit or self._state == _WAITING

    def _next_event(self) -> float:
        return min(self._due, self._term_limit) if self._holds_term else self._due

    def _keep_asking(self) -> None:
        if self._holds_term and not _is_readable(self._agent) and scheduler.now >= self._term_limit:
            self._release_term()
            return
        if self._agent is None:
            if self._holds_exit:
                self._agent = self._ask("exit", _wait_status(self._exit_status))
            else:
                self._agent = self._ask(
                    "term" if self._holds_term else "begin", int(scheduler.now - self._began)
                )
            self._due = scheduler.now + _UNTIL_RECEIPT
            if self._agent:
                return
        self._on_answer(self._agent.recv().decode() if _is_readable(self._agent) else "")

    def _excuse_suspension(self, expected: float) -> None:
        overslept = scheduler.now - expected
        if self._state == _WAITING and overslept > _SUSPENSION:
            self._began += overslept
            self._give_up += overslept

    def _may_resume(self) -> bool:
        if self.step.name == BATCH:
            return self._restarts > 0
        return f",{self.step.name}," in self.step.variables.get(_STEPS_VARIABLE, "")

    def _supervise(self) -> None:
        scheduler.sleep(scheduler.random.uniform(0.005, 0.05))
        if self._may_resume():
            self._tether, self.offered_tether = PacketSocket.pair()
            self._set_state(_WAITING)
        else:
            self._start()
        while True:
            if self.child and not self.child.process.alive:
                self._on_end(self.child.process.status)
            elif self._signals:
                self._on_fronts_signal()
            elif self._tether and self._tether.messages:
                self._read_tether()
            elif self._init and not self._init.alive:
                self._init = None
            elif self._has_question() and (_is_readable(self._agent) or scheduler.now >= self._next_event()):
                self._keep_asking()
            else:
                for socket in filter(None, (self._tether, self._agent)):
                    socket._waiters[:] = [self._thread]
                expected = max(self._next_event(), scheduler.now)
                scheduler.block(self._next_event() - scheduler.now if self._has_question() else None)
                self._excuse_suspension(expected)
            if self._is_afresh and not (self.child or self._holds_exit) and self.mark == _EXCHANGED:
                self._is_afresh = False
                self._set_state(_WAITING)
            if self._has_lost_init():
                self._read_tether()
                if self._has_lost_init():
                    self._on_end(-signal.SIGKILL)

    def _has_lost_init(self) -> bool:
        return self._state == _RESTORED and not (self._init or self._is_saved or self._holds_exit)
