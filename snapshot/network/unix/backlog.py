"""Stops a tree at an instant when no data waits in a unix connection that it has not accepted.

Only accept(2) can reach that data, and nothing can put a connection back into a listener's queue. So the job
has to accept it. Outside clients that are still connected don't matter: a restored job loses them anyway.

Each turn of :func:`stop` stops the whole tree, and looks for *blocked* listeners, which have such a
connection. If there are any, only their processes run for a moment. If that does not help, the whole tree
runs for a moment, and the next turn begins.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.architecture import call_number
from cw_snapshot.snapshot.kernel.timing import TakeLimits
from cw_snapshot.snapshot.kernel.tree import Tree, TreeProcess
from cw_snapshot.snapshot.network.netns import network_of
from cw_snapshot.snapshot.network.unix import diag

_ACCEPT_TIMEOUT = timedelta(seconds=2.5)
"""How long the job may take to accept its waiting unix connections, in a take that has no limit on
its pause.
"""
_MULTI_TREE_ACCEPT_TIMEOUT = timedelta(seconds=1)
"""The most time that a tree gets to accept its waiting unix connections if the job has several trees, since
the others are paused meanwhile.
"""
_WAITS = (call_number("wait4"), call_number("waitid"))
_TURN = timedelta(milliseconds=20)
"""The length of each turn that a stopped job gets to accept its waiting unix connections: first only the
listening processes run for this long, then the whole job.
"""
_POLL = timedelta(microseconds=200)


class NotAcceptedError(CwError):
    """The job has not yet accepted a connection to one of its unix sockets. The connection may contain data
    that a snapshot can't save; the job keeps running.

    Fix: take again when the job is accepting connections; `ss -xl` shows how many are waiting. For a take on
    one machine without `--stop`, you can also raise `--max-pause` (setting `max_pause`). The take then waits
    longer for the job to accept.
    """

    code = "not-accepted"
    exit_code = ExitCode.ABORTED
    retry = Retry.AT_ONCE
    blames = Blame.JOB


@dataclass(frozen=True, slots=True)
class _BlockedListener:
    """A listening unix socket of the job, and its clients that are not yet accepted, whose data a dump would
    lose.
    """

    listener: diag.UnixSocket
    clients: frozenset[int]
    """The inodes of those clients' sockets; 0 stands for any that is closed."""
    holders: Sequence[TreeProcess]
    """The processes that have the listener open."""


def stop(
    tree: Tree,
    stop_all: Callable[[Tree], Tree],
    on_orphan: Callable[[int], None],
    limits: TakeLimits,
    *,
    alone: bool,
) -> Tree:
    """Stop a tree at an instant when no data waits in unix connections that it has not accepted, since criu
    can't dump that data. Until then, resume it briefly and try again. After an error the tree runs.

    :param stop_all: stops a running tree, and begins the pause.
    :param on_orphan: passed on to :func:`trees.stop`.
    :param alone: the tree is the whole job.
    :raises NotAcceptedError: the job did not accept in time. It gets an eighth of the allowed pause, so that
        four attempts use half of it.
    """
    timeout = limits.pause / 8 if limits.pause else _ACCEPT_TIMEOUT
    if not alone:
        timeout = min(timeout, _MULTI_TREE_ACCEPT_TIMEOUT)
    deadline = time.monotonic() + timeout.total_seconds()

    turn = 0
    while True:
        tree = stop_all(tree)
        try:
            blocked = _blocked(tree)
            if blocked:
                # Without the job's other processes, the queue of even a saturated server runs empty. Its
                # clients may have inherited the listener, so each of the holders gets its turn.
                servers = {queue.holders[turn % len(queue.holders)] for queue in blocked}
                trees.resume(_with_watched_children(tree, servers), tree.stopped_before)
                _wait_for_accept(tree, blocked)
                with suppress(trees.StopTimeoutError):  # as in vfork(2) of a child that is stopped
                    stopped_again = trees.stop(tree, limits.stop, on_orphan=on_orphan)
                    tree = replace(stopped_again, stopped_before=tree.stopped_before)
                    blocked = _blocked(tree)
            if not blocked:
                return tree
        except BaseException:
            trees.resume(tree.members, tree.stopped_before)
            raise
        trees.resume(tree.members, tree.stopped_before)  # a server may be waiting for one of the others
        if time.monotonic() > deadline:
            names = [
                f"{diag.name_text(queue.listener.name)} of pid {queue.holders[0].pid}" for queue in blocked
            ]
            raise NotAcceptedError(evidence=names)
        time.sleep(_TURN.total_seconds())
        turn += 1


def _with_watched_children(tree: Tree, servers: Collection[TreeProcess]) -> list[TreeProcess]:
    """Return the processes to resume so that waiting unix connections get accepted, parents first. They are
    the `servers`, which hold the listeners, and the children of any resumed process that would notice a
    stopped child, by SIGCHLD or wait(2).
    """
    to_resume = []
    watched = set[int]()
    for member in tree.living:
        if member in servers or member.pid in watched:
            to_resume.append(member)
            status = procfs.status(member.pid)
            # A reader of a signalfd blocks the signal instead.
            caught_signals = int(status["SigCgt"], 16) | int(status["SigBlk"], 16)
            catches_sigchld = caught_signals & (1 << (signal.SIGCHLD - 1))
            if catches_sigchld or any(
                number in _WAITS for _, (number, *_) in procfs.blocked_calls(member.pid)
            ):
                watched.update(procfs.children(member.pid))
    return to_resume


def _listeners(tree: Tree) -> dict[int, diag.UnixSocket]:
    with network_of(tree.root.pid):
        return diag.list_sockets(1 << diag.LISTEN)


def _blocked(tree: Tree) -> list[_BlockedListener]:
    """Return the stopped tree's unix listeners that have unaccepted connections with data, which a dump would
    lose. A connection whose client has closed it always counts, since that client may have been a process of
    the job.
    """
    busy = [listener for listener in _listeners(tree).values() if listener.waiting]
    if not busy:
        return []
    holders: dict[int, list[TreeProcess]] = {}
    for member in tree.living:
        for descriptor in procfs.descriptors(member.pid):
            if descriptor.target.startswith("socket:["):
                inode = int(descriptor.target.removeprefix("socket:[").removesuffix("]"))
                holders.setdefault(inode, []).append(member)
    with network_of(tree.root.pid):
        clients_with_data = {sock.inode for sock in diag.list_sockets(only=holders).values() if sock.unsent}
    clients_with_data.add(0)  # a closed client has the inode 0

    blocked = []
    for listener in busy:
        clients = frozenset(clients_with_data.intersection(listener.waiting))
        if listener.inode in holders and clients:
            blocked.append(_BlockedListener(listener, clients, holders[listener.inode]))
    return blocked


def _wait_for_accept(tree: Tree, blocked: Sequence[_BlockedListener]) -> None:
    deadline = time.monotonic() + _TURN.total_seconds()
    while time.monotonic() < deadline:
        time.sleep(_POLL.total_seconds())
        listeners = _listeners(tree)
        still_open = (queue for queue in blocked if queue.listener.inode in listeners)
        if all(queue.clients.isdisjoint(listeners[queue.listener.inode].waiting) for queue in still_open):
            return
