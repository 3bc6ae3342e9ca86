"""Recognises named moments of an operation from outside: by /proc, the records and the webhook."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel import procfs
from tests.support.soak.soak import Soak

_LIMIT = 60
"""Seconds after which a moment counts as missed. An earlier fault may have prevented it."""


class Moments:
    """The moments of one episode. Create it before the episode's first step."""

    def __init__(self, soak: Soak) -> None:
        self._soak = soak
        self._ranks = soak.heartbeats.newest()
        self._events = len(soak.runners.events)
        self._incarnation = soak.records.find("train").incarnation
        self._trees = self._tree_records()
        self._conditions: dict[str, Callable[[], bool]] = {
            "at once": lambda: True,
            "pause": lambda: any(rank.state in "Tt" for rank in self._ranks),
            "upload": self._is_uploading,
            "migration recorded": lambda: self._ask_store(lambda: soak.records.open_migration("train")),
            "loss seen": lambda: any(
                event["event"] == "lost" for event in soak.runners.events[self._events :]
            ),
            "survivors ended": self._have_survivors_ended,
            "restore recorded": lambda: self._ask_store(self._has_new_incarnation),
            "tree rebuilt": lambda: not self._tree_records() <= self._trees,
            "job resumed": self._has_resumed,
        }

    def wait(self, moment: str) -> bool:
        """Return at the moment, or False if it has passed unseen or does not come."""
        condition = self._conditions[moment]
        reached = False

        def is_over() -> bool:
            nonlocal reached
            reached = condition()
            return reached or self._has_resumed()

        # A pause lasts about 0.1 s. The other moments last longer, and cost more to look for.
        self._soak.poll(is_over, _LIMIT, 0.01 if moment == "pause" else 0.05)
        return reached

    def _has_resumed(self) -> bool:
        return self._soak.heartbeats.newest() != self._ranks

    def _is_uploading(self) -> bool:
        """Shadows are children of the tree's cw-init, and live until their pages are stored."""
        for rank in self._ranks:
            with suppress(procfs.ProcessGoneError):
                siblings = procfs.children(procfs.read_stat(rank.pid).ppid)
                if any(procfs.read_stat(pid).comm == "cw-shadow" for pid in siblings):
                    return True
        return False

    def _have_survivors_ended(self) -> bool:
        """One rank may run on, on a node that is cut off."""
        return sum(rank.state != "X" for rank in self._ranks) <= 1

    def _has_new_incarnation(self) -> bool:
        return self._soak.records.find("train").incarnation > self._incarnation

    def _tree_records(self) -> set[tuple[str, int]]:
        """A node writes a tree's record when criu has rebuilt the tree, before the tree runs."""
        records = set()
        for path in self._soak.lab.folder.glob("nodes/*/trees/*/jobs/train/job.json"):
            with suppress(FileNotFoundError):
                records.add((str(path), path.stat().st_mtime_ns))
        return records

    def _ask_store(self, question: Callable[[], object]) -> bool:
        etcd = self._soak.lab.etcd
        if sum(etcd.state(member) == "up" for member in etcd.addresses) < 2:
            return False  # the call would block, and delay the end of that fault
        with suppress(CwError):
            return bool(question())
        return False
