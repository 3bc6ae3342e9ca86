"""What `test_stops.py` shares with other tests."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs, take_limits
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.kernel import tree
from cw_snapshot.snapshot.take.tree_take import TreeTake


@contextmanager
def paused_and_gone(root: int, name: str) -> Iterator[TreeTake]:
    """A take of which nothing is stored: the pause, and shadows until the end."""
    limits = take_limits(DeadlineInputs(1, 1 << 20), timedelta(seconds=10), stop=False)
    node = TreeTake(tree.find(root), criu=find_criu(), name=f"test-{os.getpid()}-{name}", limits=limits)
    try:
        for phase in (node.open, node.stop, node.skeleton, node.shadow, node.go, node.streams):
            phase()
        yield node
    finally:
        node.abort()
