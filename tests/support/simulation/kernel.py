"""What the product asks the kernel about processes: pids, signals, locks on files, pipes and children."""

from __future__ import annotations

import asyncio
import fcntl
import io
import os
import signal
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError
from tests.support.simulation.scheduler import EPOCH, Process, scheduler
from tests.support.simulation.threads import EventLoop, Queue

_real_flock = fcntl.flock
_real_replace = os.replace
_lock_holders: dict[int, Process] = {}
"""By descriptor. All processes share the real table of descriptors."""
_pidfds: dict[int, Process] = {}

# -- processes and signals ------------------------------------------------------------------------


def _process_here(pid: int) -> Process | None:
    process = scheduler.processes.get(pid)
    return process if process and process.machine is scheduler.process.machine else None


def is_running(pid: int, _starttime: int) -> bool:
    return _process_here(pid) is not None


def read_stat(pid: int) -> SimpleNamespace:
    process = _process_here(pid)
    if process is None:
        raise ProcessGoneError(pid=pid)
    return SimpleNamespace(starttime=process.starttime, state="S", comm="simulated", stack_start=0)


def kill(pid: int, number: int) -> None:
    process = _process_here(pid)
    if process is None:
        raise ProcessLookupError
    scheduler.send_signal(process, number)
    if process is scheduler.process:
        scheduler.sleep(0)


def pidfd_open(pid: int) -> int:
    if _process_here(pid) is None:
        raise ProcessLookupError
    descriptor = os.open(os.devnull, os.O_RDONLY)
    _pidfds[descriptor] = _process_here(pid)
    return descriptor


def pidfd_send_signal(descriptor: int, number: int) -> None:
    kill(_pidfds[descriptor].pid, number)


class PidfdPoll:
    def register(self, descriptor: int, _events: int) -> None:
        self._process = _pidfds[descriptor]

    def poll(self, milliseconds: float) -> bool:
        return scheduler.wait_for_exit(self._process, milliseconds / 1000)


def status_file(path: str) -> SimpleNamespace:
    """Return /proc/PID/status, with the process's state and the signals that it handles."""
    process = scheduler.processes.get(int(path.split("/")[2]))
    if process is None:
        raise FileNotFoundError(path)
    caught = sum(1 << (number - 1) for number, handler in process.handlers.items() if callable(handler))
    text = f"State:\t{'T' if process.stalled else 'S'}\nSigCgt:\t{caught:x}\n"
    return SimpleNamespace(open=lambda _: io.BytesIO(text.encode()))


def get_signal(number: int) -> object:
    return scheduler.process.handlers.get(number, signal.SIG_DFL)


def set_signal(number: int, handler: object) -> object:
    before = get_signal(number)
    scheduler.process.handlers[number] = handler
    return before


def mask_signals(how: int, numbers: Iterable[int]) -> set[int]:
    process = scheduler.process
    before = set(process.blocked_signals)
    if scheduler.thread is process.main:
        masks = {
            signal.SIG_BLOCK: before.union,
            signal.SIG_UNBLOCK: before.difference,
            signal.SIG_SETMASK: set,
        }
        process.blocked_signals = masks[how](numbers)
        scheduler.handle_signals()
    return before


def raise_signal(number: int) -> None:
    scheduler.process.pending_signals.append(number)
    scheduler.handle_signals()


# -- files ----------------------------------------------------------------------------------------


def flock(descriptor: int, how: int) -> None:
    while True:
        try:
            _real_flock(descriptor, how | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            if how & fcntl.LOCK_NB:
                raise
            scheduler.sleep(0.01)
    process = scheduler.process
    _lock_holders[descriptor] = process
    if flock not in process.private:
        process.private[flock] = True
        process.at_exit.append(lambda: _release_locks(process))


def _release_locks(process: Process) -> None:
    for descriptor in [descriptor for descriptor, holder in _lock_holders.items() if holder is process]:
        try:
            _real_flock(descriptor, fcntl.LOCK_UN)
        except OSError:  # the process has closed it
            continue


def replace_file(source: Any, target: Any, **folders: int) -> None:
    """Give a replaced file and its folder the virtual time. The real one would differ between runs."""
    _real_replace(source, target, **folders)
    if not folders:
        for path in (target, os.path.dirname(target)):  # noqa: PTH120
            os.utime(path, (EPOCH + scheduler.now,) * 2)


# -- between an agent and its worker --------------------------------------------------------------


class LocalSocket:
    """One end of a socket pair, with the methods of `FramedSocket`."""

    def __init__(self) -> None:
        self.peer = self
        self._inbox = Queue()
        self._ended = False

    @classmethod
    def pair(cls) -> tuple[LocalSocket, LocalSocket]:
        ours = cls()
        theirs = cls()
        ours.peer = theirs
        theirs.peer = ours
        scheduler.process.at_exit.append(ours.end)
        return ours, theirs

    def __enter__(self) -> LocalSocket:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def send(self, message: Any) -> None:
        if scheduler.process.role == "worker" and message.HasField("vote"):
            scheduler.call(f"vote {message.vote.phase}")
        if self._ended:
            raise BrokenPipeError
        self.peer._inbox.put(message.SerializeToString())

    def receive(self, message: Any) -> Any:
        data = self._inbox.get()
        if data is None:
            self._inbox.put(None)
            return None
        message.ParseFromString(data)
        return message

    def end(self) -> None:
        if not self._ended:
            self._ended = True
            self.peer._inbox.put(None)

    close = end


class WorkerLauncher:
    def __init__(self, _argv: Sequence[str], node: str, environment: dict[str, str]) -> None:
        self._node = node
        self._environment = environment

    def keep_ready(self, *_: object, **__: object) -> None:
        pass

    def import_ahead(self, _modules: object) -> None:
        pass

    def start(self, socket: LocalSocket, _modules: object) -> SimpleNamespace:
        from cw_snapshot.coordinator.node import worker

        process = scheduler.start_process(
            scheduler.process.machine,
            "worker",
            lambda: worker.main(["0", self._node]),
            environment=self._environment,
        )
        process.private[LocalSocket] = socket
        process.at_exit.append(socket.end)
        return SimpleNamespace(wait=lambda: scheduler.wait_for_exit(process) and process.status)


# -- forks ----------------------------------------------------------------------------------------


def collect_with_timeout(limit: timedelta, items: Callable[[], Iterable[Any]]) -> tuple[list[Any], str]:
    """Stands in for the fork in which a view asks the nodes."""
    collected: list[Any] = []
    parent = scheduler.process
    why = "no complete answer"

    def collect() -> int:
        nonlocal why
        try:
            collected.extend(items())
            why = ""
        except CwError as error:
            why = error.message
        return 0

    child = scheduler.start_process(parent.machine, "fork", collect, environment=parent.environment)
    scheduler.wait_for_exit(child, limit.total_seconds())
    scheduler.end_process(child, -signal.SIGKILL)
    return collected, why


# -- the policy runner's children -----------------------------------------------------------------


class _Stdin(asyncio.WriteTransport):
    def __init__(self, process: Process) -> None:
        super().__init__()
        self._process = process

    def write(self, data: bytes) -> None:
        self._process.stdin += data.decode()

    def close(self) -> None:
        pass


def subprocess_exec(start: Callable[[Sequence[str], dict[str, str]], Process]) -> Any:
    """Return the event loop's `subprocess_exec`, whose children `start` makes."""

    async def method(
        loop: EventLoop, new_protocol: Any, *words: str, env: dict[str, str], **_: object
    ) -> Any:
        scheduler.call("start a child")
        protocol = new_protocol()
        child = start(words, dict(env))

        def report_exit() -> None:
            protocol.pipe_data_received(1, child.stdout.getvalue().encode())
            protocol.process_exited()
            protocol.connection_lost(None)

        child.at_exit.append(lambda: loop.is_closed() or loop.call_soon_threadsafe(report_exit))
        transport = SimpleNamespace(
            get_pipe_transport=lambda _: _Stdin(child),
            get_pid=lambda: child.pid,
            get_returncode=lambda: child.status,
            close=lambda: None,
        )
        return transport, protocol

    return method
