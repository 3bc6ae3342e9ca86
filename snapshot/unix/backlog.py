"""Stopping a tree at an instant when no data waits in a unix connection that it has not accepted.

Only accept(2) can reach that data, and nothing can put a connection back into a listener's queue. So the job
has to accept it. Outside clients that are still connected don't matter: a restored job loses them anyway.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.tree import Member, Tree
from cw_snapshot.snapshot.network.spaces import network_of
from cw_snapshot.snapshot.phases import Limits
from cw_snapshot.snapshot.unix import diag

_PATIENCE = timedelta(seconds=10)
"""For a take that has no limit on its pause."""
_TURN = timedelta(milliseconds=20)
"""How long the servers run alone, and then the whole job."""
_POLL = timedelta(microseconds=200)


class NotAcceptedError(CwError):
    """The job does not accept a unix connection in which data may wait. No snapshot can hold that data; the
    job keeps running.

    Fix: if the job accepts only now and then, raise `take --max-pause` (setting `max_pause`): a take waits
    for half of it.
    """

    exit_code = ExitCode.ABORTED


@dataclass(frozen=True, slots=True)
class _Blocked:
    """A listener of the job, and the clients whose data a dump would lose."""

    listener: diag.UnixSocket
    clients: frozenset[int]
    holders: Sequence[Member]


def stop(tree: Tree, stop_all: Callable[[Tree], Tree], limits: Limits) -> Tree:
    """Stop a tree. After an error it runs.

    :param stop_all: stops a running tree, and begins the pause.
    :raises NotAcceptedError: the job has had half of the allowed pause to accept.
    """
    deadline = time.monotonic() + (limits.pause / 2 if limits.pause else _PATIENCE).total_seconds()
    turn = 0
    while True:
        tree = stop_all(tree)
        try:
            if blocked := _blocked(tree):
                # Without the job's other processes, the queue of even a saturated server runs empty. Its
                # clients may have inherited the listener, so each of the holders gets its turn.
                servers = {b.holders[turn % len(b.holders)] for b in blocked}
                trees.go([m for m in tree.members if m in servers], tree.stopped_before)
                _wait_for_accept(tree, blocked)
                with suppress(trees.StopTimeoutError):  # as in vfork(2) of a child that is stopped
                    tree = replace(trees.stop(tree, limits.stop), stopped_before=tree.stopped_before)
                    blocked = _blocked(tree)
            if not blocked:
                return tree
        except BaseException:
            trees.go(tree.members, tree.stopped_before)
            raise
        trees.go(tree.members, tree.stopped_before)  # a server may be waiting for one of the others
        if time.monotonic() > deadline:
            names = [f"{diag.name_text(b.listener.name)} of pid {b.holders[0].pid}" for b in blocked]
            raise NotAcceptedError(evidence=names)
        time.sleep(_TURN.total_seconds())
        turn += 1


def _listeners(tree: Tree) -> dict[int, diag.UnixSocket]:
    with network_of(tree.root.pid):
        return diag.listed(1 << diag.LISTEN)


def _blocked(tree: Tree) -> list[_Blocked]:
    """The tree must be stopped. A client that has closed its end counts: it may have been the job's."""
    if not (busy := [one for one in _listeners(tree).values() if one.waiting]):
        return []
    holders: dict[int, list[Member]] = {}
    for member in tree.living:
        for d in procfs.descriptors(member.pid):
            if d.target.startswith("socket:["):
                holders.setdefault(int(d.target[8:-1]), []).append(member)
    with network_of(tree.root.pid):
        lost = {0, *(one.inode for one in diag.listed(only=holders).values() if one.unsent)}
    return [
        _Blocked(one, clients, holders[one.inode])
        for one in busy
        if one.inode in holders and (clients := frozenset(lost.intersection(one.waiting)))
    ]


def _wait_for_accept(tree: Tree, blocked: Sequence[_Blocked]) -> None:
    deadline = time.monotonic() + _TURN.total_seconds()
    while time.monotonic() < deadline:
        time.sleep(_POLL.total_seconds())
        now = _listeners(tree)
        if all(
            b.clients.isdisjoint(now[b.listener.inode].waiting) for b in blocked if b.listener.inode in now
        ):
            return
