"""Pausing a tree that stays on its node while other trees of the job migrate. If it kept running, it would
send to the paused trees and get no answer, and TCP's growing retransmission timeouts would delay the job
afterwards.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import nullcontext
from pathlib import Path

from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.timing import PauseTimes, TakeLimits
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.kernel.work_folder import WorkFolder
from cw_snapshot.snapshot.migration.paused_tree import PausedTree, dismiss_take_guard
from cw_snapshot.snapshot.network.tcp.drain import refuse_awaited_by
from cw_snapshot.snapshot.network.tcp.in_transit import InTransitEnd
from cw_snapshot.snapshot.process.guard import Guard, claim_tree, stop_guarded


class PausedPeer:
    """Pauses a tree that stays on its node while other trees of the job migrate. The parameters mean the same
    as those of `TreeTake`, which takes one tree.

    Call the methods in the order they are defined. Until :meth:`dismiss_guard` is called, :meth:`abort`
    undoes all that was done.
    """

    def __init__(
        self, tree: Tree, *, name: str, limits: TakeLimits, guard_log: Path = Path(os.devnull)
    ) -> None:
        self._tree = tree
        self._name = name
        self._limits = limits
        self._guard_log = guard_log
        self._work: WorkFolder | None = None
        self._guard: Guard | None = None
        self._stopped = False
        self.times = PauseTimes()

    def open(self) -> None:
        """Reserve the tree, so that no other operation works on it, and start its guard.

        :raises TreeBusyError: a take is working on it.
        """
        self._tree = trees.find(self._tree.root.pid)
        self._work, self._guard = claim_tree(self._tree, self._name, self._limits.give_up, self._guard_log)

    def stop(self) -> None:
        """Stop every process of the tree."""
        self._tree = stop_guarded(self._tree, self._guard, self._limits, self.times)
        self._stopped = True

    def check(self, ends: Collection[InTransitEnd]) -> None:
        """Raise `ConnectionInTransitError` if this tree still expects data from one of `ends`: TCP sockets of
        a migrating tree that are closed or not yet accepted, and so can't move with it.
        """
        refuse_awaited_by(self._tree, ends)

    def paused_tree(self) -> PausedTree:
        """Return a record of the stopped tree, from which any process of this node can resume it.

        :raises TreeDisturbedError: one of the tree's processes has run or exited during the pause.
        """
        return PausedTree.of(self._tree, self._limits.stop)

    def dismiss_guard(self) -> None:
        """Tell the guard not to resume this tree, so that it stays stopped even if our process dies, until
        the migration is committed or aborted.

        :raises GuardTookOverError: the guard has resumed the tree already.
        """
        assert self._guard is not None, "open() comes first"
        dismiss_take_guard(self._guard)
        self._stopped = False

    def end(self) -> None:
        """Remove the temporary folder that was made for pausing this tree, and let go of its guard. The tree
        is neither resumed nor killed.
        """
        if self._work is not None and self._guard is not None:
            self._work.remove()
            self._guard.close()
            self._work = self._guard = None

    def abort(self) -> None:
        """Resume the tree that was paused for the migration of others, and remove our temporary files."""
        with self._guard.heartbeats() if self._guard else nullcontext():
            ours_to_resume = self._stopped and self._guard is not None and not self._guard.took_over()
            if ours_to_resume:
                trees.resume(self._tree.members, self._tree.stopped_before)
            self.end()
