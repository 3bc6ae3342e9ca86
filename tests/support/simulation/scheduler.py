"""Virtual time, and the machines, processes and threads that live in it.

Invariant: one thread runs at a time, and it runs until it blocks. So the order of events depends only on the
seed. A process that is killed is never resumed, and so runs no `finally` block, as after SIGKILL.
"""

from __future__ import annotations

import asyncio
import heapq
import io
import os
import random
import signal
import sys
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count

import click.globals
from greenlet import getcurrent, greenlet

EPOCH = 1_600_000_000.0
"""The wall clock at the start. It lies in the past, so that no file with a real time seems old."""
_FIRST_PID = 5_000_000
"""Above the kernel's largest pid, so that no call by a simulated pid can reach a real process."""
_LONGEST_WAKE_UP = 0.0002
_MOST_EVENTS = 2_000_000


class ViolationError(Exception):
    """The product has broken a promise. The message begins with the promise's number."""


@dataclass(eq=False)
class Machine:
    name: str
    address: str
    """On loopback, so that a call that escapes the simulation can't leave this machine."""
    up: bool = True
    boots: int = 0
    booted: float = -1000.0
    clock_error: float = 0.0

    @property
    def boot_id(self) -> str:
        return f"{self.name}-boot-{self.boots}"


@dataclass(eq=False)
class Process:
    machine: Machine
    role: str
    """`agent`, `worker`, `runner`, `tree`, or the name of a command."""
    pid: int
    starttime: int
    """In clock ticks since its machine has booted, as in /proc/PID/stat."""
    argv: list[str] = field(default_factory=list)
    environment: dict[str, str] = field(default_factory=dict)
    status: int | None = None
    stalled: bool = False
    stdout: io.StringIO = field(default_factory=io.StringIO)
    stdin: str = ""
    calls: list[str] = field(default_factory=list)
    main: Thread | None = None
    handlers: dict[int, object] = field(default_factory=dict)
    blocked_signals: set[int] = field(default_factory=set)
    pending_signals: list[int] = field(default_factory=list)
    at_exit: list[Callable[[], object]] = field(default_factory=list)
    """What the kernel does when the process ends, such as closing its sockets."""
    held_back: list[Callable[[], object]] = field(default_factory=list)
    """The wake-ups that wait for the end of a stall."""
    private: dict[object, object] = field(default_factory=dict)
    """Its own values of what is global in a real process."""

    @property
    def alive(self) -> bool:
        return self.status is None

    def __str__(self) -> str:
        return f"{self.machine.name}/{self.role}:{self.pid - _FIRST_PID}"


class Thread:
    def __init__(self, process: Process, work: Callable[[], object]) -> None:
        self.process = process
        self.ended = False
        self.joiners: list[Thread] = []
        self.sleeps = 0
        """Counts its waits, so that the timeout of an earlier wait wakes nothing."""
        self.loop: asyncio.AbstractEventLoop | None = None
        self.click_contexts: list[click.Context] = []
        self.greenlet = greenlet(lambda: self._run(work), scheduler.home)

    def _run(self, work: Callable[[], object]) -> None:
        try:
            work()
        except ViolationError as error:
            scheduler.fail(str(error))
        except BaseException:
            scheduler.fail(f"defect: a thread of {self.process} has died:\n{traceback.format_exc()}")
        self.ended = True
        scheduler.wake_all(self.joiners)

    def is_alive(self) -> bool:
        return not self.ended

    def join(self, timeout: float | None = None) -> None:
        scheduler.wait_until(lambda: self.ended, self.joiners, timeout)


class Scheduler:
    """Runs events in the order of their virtual times."""

    def __init__(self) -> None:
        self.now = 0.0
        self.random = random.Random(0)  # noqa: S311
        self.home = getcurrent()
        self.thread: Thread | None = None
        self.process: Process | None = None
        self.processes: dict[int, Process] = {}
        self.timeline: list[str] = []
        self.notes: list[tuple[object, str]] = []
        self.failure = ""
        self.on_call: Callable[[Process, str], None] = lambda _process, _call: None
        """Is told before each call that leaves a process. This is where faults strike."""
        self.process_globals: list[tuple[object, str, Callable[[], object]]] = []
        """The module, name and first value of each global of which every process has its own."""
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._order = count()
        self._pids = count(_FIRST_PID + 1)
        self._threads: list[Thread] = []
        """Keeps the threads of killed processes: Python would run their `finally` blocks on freeing them."""

    # -- events -------------------------------------------------------------------------

    def after(self, seconds: float, event: Callable[[], object]) -> None:
        """Call `event` later. It belongs to no process, and must not block."""
        heapq.heappush(self._events, (self.now + seconds, next(self._order), event))

    def run(self, is_done: Callable[[], bool]) -> None:
        for _ in range(_MOST_EVENTS):
            if self.failure or is_done():
                return
            self.now, _, event = heapq.heappop(self._events)
            event()
        self.fail("defect: the run does not end")

    def note(self, text: str, who: object = "") -> None:
        """Add a line to the timeline and to the transcript."""
        self.notes.append((who, text))
        self.note_detail(text, who)

    def note_detail(self, text: str, who: object) -> None:
        line = f"{self.now:8.3f} {who!s:20} {text}"
        if [line] != self.timeline[-1:]:  # the product logs what it prints
            self.timeline.append(line)

    def fail(self, why: str) -> None:
        if not self.failure:
            self.failure = why
            self.note(f"!! {why}")

    def call(self, name: str) -> None:
        """Announce a call of the running process to the outside. Does not return if a fault kills it."""
        self.on_call(self.process, name)
        if not self.process.alive or self.process.stalled:
            self.sleep(0)
        self.process.calls.append(name)

    # -- threads ------------------------------------------------------------------------

    def start_thread(self, work: Callable[[], object], process: Process | None = None) -> Thread:
        thread = Thread(process or self.process, work)
        self._threads.append(thread)
        self.wake(thread)
        return thread

    def wake(self, thread: Thread) -> None:
        sleeps = thread.sleeps
        self.after(self.random.random() * _LONGEST_WAKE_UP, lambda: self._resume(thread, sleeps))

    def wake_all(self, waiters: list[Thread]) -> None:
        for thread in waiters:
            self.wake(thread)
        waiters.clear()

    def block(self, timeout: float | None) -> None:
        """Let others run until the running thread is woken, at most for `timeout`. It may be woken early."""
        thread = self.thread
        sleeps = thread.sleeps
        if timeout is not None:
            self.after(max(timeout, 0.0) + 1e-6, lambda: self._resume(thread, sleeps))
        thread.loop = asyncio._get_running_loop()
        self.home.switch()
        if thread.process.pending_signals and thread is thread.process.main:
            self.handle_signals()

    def wait_until(self, holds: Callable[[], object], waiters: list[Thread], timeout: float | None) -> bool:
        """Block until a condition holds, and return whether it does. Who changes it wakes `waiters`."""
        deadline = None if timeout is None else self.now + timeout
        while not holds():
            if deadline is not None and self.now >= deadline:
                return False
            if self.thread not in waiters:
                waiters.append(self.thread)
            self.block(None if deadline is None else deadline - self.now)
        return True

    def sleep(self, seconds: float) -> None:
        deadline = self.now + seconds
        self.block(seconds)
        while self.now < deadline:
            self.block(deadline - self.now)

    def _resume(self, thread: Thread, sleeps: int) -> None:
        process = thread.process
        if thread.sleeps != sleeps or thread.ended or not process.alive:
            return
        if process.stalled:
            process.held_back.append(lambda: self._resume(thread, sleeps))
            return
        thread.sleeps += 1
        if process is not self.process:
            self._enter(process)
        self.thread = thread
        asyncio._set_running_loop(thread.loop)
        click.globals._local.stack = thread.click_contexts
        thread.greenlet.switch()
        self.thread = None

    def _enter(self, process: Process) -> None:
        self.process = process
        os.environ = process.environment  # noqa: B003
        sys.argv = process.argv
        sys.stdout = process.stdout
        for module, name, _ in self.process_globals:
            setattr(module, name, process.private[module, name])

    # -- processes ----------------------------------------------------------------------

    def new_process(self, machine: Machine, role: str, **fields: object) -> Process:
        starttime = round((self.now - machine.booted) * os.sysconf("SC_CLK_TCK"))
        process = Process(machine, role, next(self._pids), starttime, **fields)
        process.private = {(module, name): first() for module, name, first in self.process_globals}
        self.processes[process.pid] = process
        return process

    def start_process(
        self, machine: Machine, role: str, main: Callable[[], int], **fields: object
    ) -> Process:
        process = self.new_process(machine, role, **fields)
        process.main = self.start_thread(lambda: self.end_process(process, main()), process)
        return process

    def end_process(self, process: Process, status: int) -> None:
        """End a process at once. A negative status is a signal's number."""
        if process.alive:
            process.status = status
            del self.processes[process.pid]
            for cleanup in process.at_exit:
                cleanup()

    def wait_for_exit(self, process: Process, timeout: float | None = None) -> bool:
        waiters: list[Thread] = []
        process.at_exit.append(lambda: self.wake_all(waiters))
        return self.wait_until(lambda: not process.alive, waiters, timeout)

    def end_stall(self, process: Process) -> None:
        process.stalled = False
        for wake_up in process.held_back:
            self.after(self.random.random() * _LONGEST_WAKE_UP, wake_up)
        process.held_back.clear()

    def send_signal(self, process: Process, number: int) -> None:
        handler = process.handlers.get(number, signal.SIG_DFL)
        if handler is signal.SIG_IGN:
            return
        is_fatal = handler is signal.SIG_DFL and number not in process.blocked_signals
        if number == signal.SIGKILL or is_fatal:
            self.end_process(process, -number)
        elif process.main is None:  # a tree, whose handler is an event
            handler(number, None)
        else:
            process.pending_signals.append(number)
            self.wake(process.main)

    def handle_signals(self) -> None:
        """Run the handlers of the running process's pending signals. As in Python, they may raise."""
        process = self.process
        for number in [number for number in process.pending_signals if number not in process.blocked_signals]:
            process.pending_signals.remove(number)
            handler = process.handlers.get(number, signal.SIG_DFL)
            if handler is signal.SIG_DFL:
                self.end_process(process, -number)
                self.block(None)
            elif handler is not signal.SIG_IGN:
                handler(number, None)


scheduler = Scheduler()
