"""The lease guard: a program that ends one tree when its lease runs out. It reads its request from stdin, and
prints `ready` or why it can't guard the tree.

It sends the tree no signal. It traces cw-init with PTRACE_O_EXITKILL, so the kernel ends the tree when the
guard dies (ptrace(2)); and a kernel timer sends the guard SIGKILL at the deadline. A timer or F_SETSIG can't
aim at cw-init itself: the init of a pid namespace ignores their SIGKILL (kernel/signal.c, sig_task_ignored).

A moment before the deadline the guard gives up by itself. It first sets the tree's sockets to close with a
reset, so that none outlives the tree. That can't be done after the tree's end, since a closed socket has no
owner. It must not be done earlier, since it changes how the job's connections close.

For a tree without a cw-init it traces the container's pid 1, and detaches when the tree ends.

The program forks into two processes: the guard, and its parent, which only logs why the guard has died.

This module imports little, because a restore waits for the guard to start. It imports all of that at the top,
because an upgrade may replace the files while the guard runs.
"""

from __future__ import annotations

import ctypes
import json
import mmap
import os
import select
import signal
import socket
import struct
import sys
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypedDict

from cw_snapshot.coordinator.protocol import lease_renewals
from cw_snapshot.coordinator.protocol.lease_renewals import Renewal, now
from cw_snapshot.coordinator.protocol.lease_rules import Lease
from cw_snapshot.snapshot.kernel.net import abortive_close

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.records import LeaseJson

_PTRACE_CONT = 7
_PTRACE_SEIZE = 0x4206
_PTRACE_O_EXITKILL = 1 << 20
_PTRACE_DETACH = 17
_PTRACE_INTERRUPT = 0x4207
_PR_SET_NAME = 15
_TIMER_ABSTIME = 1
_SIGEV_SIGNAL = 0
_ROUNDS_A_TERM = 10
_LONGEST_ROUND = 1.0
_FIRST_GRANT_INTERVAL = 0.1
_RESOLVE_SECONDS = 10
_LEAD_SHARE = 1 / 40
_LONGEST_LEAD = 0.25
"""How long before the deadline the guard gives up: this share of the term, and at most so many seconds."""
_DEADLINE = struct.Struct("d")
"""The lease's deadline, in memory that the guard shares with its parent. It is 0 while no tree is guarded."""
_SIGEVENT = struct.Struct("Pii48x")  # value, signal, kind of notification
_ITIMERSPEC = struct.Struct("4l")  # interval and expiry, each in seconds and nanoseconds
_libc = ctypes.CDLL("librt.so.1", use_errno=True)  # has timer_create before glibc 2.34, and leads to libc


class LeaseGuardRequest(TypedDict):
    """What `lease_guard_start.py` writes to our stdin."""

    lease: LeaseJson
    node: str
    tree: int
    init: int
    """The pid to trace: cw-init, or the container's pid 1."""
    pidfd: int
    """A descriptor that becomes readable when the tree has ended."""
    log: int
    """A descriptor of the job's log."""
    patience: float
    """The seconds to wait for the witnesses' first grant."""
    mark: int
    """The SO_MARK for the packets to the witnesses."""


def _call_libc(name: str, *arguments: Any) -> None:
    c_arguments = [
        ctypes.c_long(argument) if isinstance(argument, int) else argument for argument in arguments
    ]
    if getattr(_libc, name)(*c_arguments) == -1:
        raise OSError(f"{name}: {os.strerror(ctypes.get_errno())}")


class _KillTimer:
    """Kills this process at a time of CLOCK_BOOTTIME, even if it is stopped (timer_create(2))."""

    def __init__(self) -> None:
        self._timer = ctypes.c_void_p()
        event = _SIGEVENT.pack(0, signal.SIGKILL, _SIGEV_SIGNAL)
        _call_libc("timer_create", time.CLOCK_BOOTTIME, event, ctypes.byref(self._timer))

    def set(self, deadline: float) -> None:
        seconds, nanoseconds = divmod(int(deadline * 1e9), 10**9)
        when = _ITIMERSPEC.pack(0, 0, seconds, nanoseconds)
        _call_libc("timer_settime", self._timer, _TIMER_ABSTIME, when, None)


class _LeaseRenewer:
    """Asks the witnesses over UDP to renew one tree's lease.

    :param mark: the SO_MARK that exempts our packets from the redirection of a job's old addresses.
    """

    def __init__(self, lease: Lease, tree: int, node: str, mark: int) -> None:
        self._lease = lease
        self._mark = mark
        self._request = Renewal(lease.job, lease.serial, os.urandom(8).hex(), tree, node, "", 0)
        self._links: dict[str, tuple[socket.socket, Any]] = {}
        self._next_request_at = 0.0
        self.granted: dict[str, float] = {}
        """By witness, when we sent the newest request that it has granted."""
        for witness in lease.witnesses:
            threading.Thread(target=self._resolve, args=(witness,), daemon=True).start()

    def _resolve(self, witness: str) -> None:
        """Keep resolving one witness's host name. Each witness has its own thread, because the name of a dead
        node may be slow to resolve, or come back at another address.
        """
        host, _, port = self._lease.witnesses[witness].rpartition(":")
        while True:
            if witness not in self.granted or now() - self.granted[witness] > _RESOLVE_SECONDS:
                with suppress(OSError):
                    name = host.strip("[]").encode()
                    family, *_, address = socket.getaddrinfo(name, port, type=socket.SOCK_DGRAM)[0]
                    link = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
                    link.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, self._mark)
                    self._links[witness] = link, address
            time.sleep(_RESOLVE_SECONDS)

    def step(self, interval: float, wake: int, until: float) -> float:
        """Ask the witnesses to renew the lease if that is due, and wait for one to grant it. The wait also
        ends when the descriptor `wake` is readable, and at the time `until`. Return the lease's deadline.
        """
        lease = self._lease
        links = dict(self._links)
        if now() >= self._next_request_at:
            self._next_request_at = now() + interval
            for witness, (link, address) in links.items():
                request = self._request._replace(witness=witness, sent=now())
                with suppress(OSError):
                    link.sendto(request.signed(lease_renewals.ASK, lease.key), address)

        fds = [wake, *(link.fileno() for link, _ in links.values())]
        _readable(fds, min(self._next_request_at, until) - now())
        for link, _ in links.values():
            with suppress(OSError):
                grant = lease_renewals.verify_renewal(
                    link.recv(lease_renewals.MAX_BYTES), lease_renewals.GRANT, lambda _: lease.key
                )
                if grant and grant.guard == self._request.guard:
                    self.granted[grant.witness] = max(grant.sent, self.granted.get(grant.witness, 0))
        return lease.deadline(self.granted)


def _readable(fds: list[int], seconds: float = 0) -> bool:
    poll = select.poll()
    for fd in fds:
        poll.register(fd, select.POLLIN)
    return bool(poll.poll(max(0, seconds) * 1000))


def _has_ended(traced_pid: int) -> bool:
    """Return whether cw-init has exited. If it has only stopped, resume it: a tracee stops at each signal
    that it has not blocked.
    """
    pid, status = os.waitpid(traced_pid, os.WNOHANG)
    if pid and os.WIFSTOPPED(status):
        signal_to_deliver = 0 if os.WSTOPSIG(status) == signal.SIGSTOP else os.WSTOPSIG(status)
        with suppress(OSError):
            _call_libc("ptrace", _PTRACE_CONT, traced_pid, 0, signal_to_deliver)
        return False
    return bool(pid)


def _detach(traced_pid: int) -> None:
    """Stop tracing a container's pid 1, so that it outlives this process. Only a stopped tracee can be
    detached.
    """
    with suppress(OSError):  # it has ended too
        _call_libc("ptrace", _PTRACE_INTERRUPT, traced_pid, 0, 0)
        _, status = os.waitpid(traced_pid, 0)
        stopped_by_signal = os.WIFSTOPPED(status) and not status >> 16  # the upper bits name a ptrace event
        _call_libc("ptrace", _PTRACE_DETACH, traced_pid, 0, os.WSTOPSIG(status) if stopped_by_signal else 0)


def _reply(text: str) -> None:
    """Write the lease guard's only message to the process that started it, which may have died, and then
    close stdout and stderr.
    """
    with suppress(OSError):
        os.write(1, text.encode())
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 1)
    os.dup2(null, 2)


def _guard(lease: Lease, request: LeaseGuardRequest, shared_deadline: mmap.mmap) -> None:
    """Run the lease guard: get the witnesses' first grant, attach to the tree's cw-init with ptrace so that
    the tree dies with this process, and keep renewing the lease. Return when the tree has ended, or if the
    grant or the attach failed. Die when the lease runs out.
    """
    renewer = _LeaseRenewer(lease, request["tree"], request["node"], request["mark"])
    kill_timer = _KillTimer()
    traced_pid = request["init"]
    pidfd = request["pidfd"]
    give_up_at = now() + request["patience"]
    while True:
        deadline = renewer.step(_FIRST_GRANT_INTERVAL, pidfd, give_up_at)
        if _readable([pidfd]):
            return _reply("the tree has ended")
        if deadline > now() + lease.term / 2:
            break
        if now() > give_up_at:
            silent = [
                f"{witness} (UDP {address})"
                for witness, address in lease.witnesses.items()
                if witness not in renewer.granted
            ]
            return _reply(f"no grant from {', '.join(silent) or 'a majority of the witnesses in time'}")

    # The timer comes first, so that the tree is never traced without a deadline.
    kill_timer.set(deadline)
    try:
        _call_libc("ptrace", _PTRACE_SEIZE, traced_pid, 0, _PTRACE_O_EXITKILL)
    except OSError as error:
        return _reply(f"cw-init (pid {traced_pid}) can't be traced: {error}")
    shared_deadline[:] = _DEADLINE.pack(deadline)
    _reply("ready")

    interval = min(lease.term / _ROUNDS_A_TERM, _LONGEST_ROUND)
    lead = min(lease.term * _LEAD_SHARE, _LONGEST_LEAD)
    while not _has_ended(traced_pid):
        if _readable([pidfd]):
            shared_deadline[:] = _DEADLINE.pack(0)  # the lease has not ended this tree
            return _detach(traced_pid)
        deadline = renewer.step(interval, pidfd, deadline - lead)
        kill_timer.set(deadline)
        shared_deadline[:] = _DEADLINE.pack(deadline)
        if now() >= deadline - lead and not _readable([pidfd]):
            # The job's log then blames the lease, and not the guard.
            shared_deadline[:] = _DEADLINE.pack(now())
            abortive_close.prepare([traced_pid, *abortive_close.descendants(traced_pid)])
            os.kill(os.getpid(), signal.SIGKILL)
    return None


def _log_guard_death(lease: Lease, request: LeaseGuardRequest, shared_deadline: mmap.mmap) -> None:
    """Wait for the lease guard, a child of this process. If its death killed the tree, write the reason to
    the job's log, which the guard can't do itself after SIGKILL.
    """
    _reply("")
    _, wait_status = os.wait()
    status = os.waitstatus_to_exitcode(wait_status)
    (deadline,) = _DEADLINE.unpack(shared_deadline)
    if not status or not deadline:  # the guard has exited normally, or was not guarding the tree
        return
    if now() >= deadline:
        witnesses = ", ".join(lease.witnesses)
        why = f"its lease ran out: for {lease.term:g} s, no majority of {witnesses} renewed it"
    else:
        how = f"signal {-status}" if status < 0 else f"status {status}"
        why = f"the guard of its lease died ({how})"
    line = f"cw-snapshot: tree {request['tree']} of job {lease.job} was killed on {request['node']}: {why}\n"
    os.write(request["log"], line.encode())


def main() -> None:
    request: LeaseGuardRequest = json.load(sys.stdin)
    lease = Lease(**request["lease"])
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # a scheduler's notice must leave the job its grace time
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    _call_libc("prctl", _PR_SET_NAME, b"cw-lease", 0, 0, 0)
    # The tree dies with its guard, so the guard must neither starve nor be chosen by the OOM killer.
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, -20)
    with suppress(OSError):
        os.write(os.open("/proc/self/oom_score_adj", os.O_WRONLY), b"-1000")
    if not os.fork():  # so that our caller has no child to wait for
        shared_deadline = mmap.mmap(-1, _DEADLINE.size)
        if os.fork():
            _log_guard_death(lease, request, shared_deadline)
        else:
            _guard(lease, request, shared_deadline)
    os._exit(0)


if __name__ == "__main__":
    try:
        main()
    except Exception:
        # Late, unlike all other imports: a restore waits for the guard to start.
        from cw_snapshot.coordinator.host.logs.setup import set_up_logging

        set_up_logging("lease-guard")
        raise
