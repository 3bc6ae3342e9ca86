"""Which nodes have the files of a same-step rescue, and from which of them another node gets a file. Pure.

A rescue saves the surviving ranks' state before they are killed. Its files are `journal-RANK`, a rank's own
journal of its steps; `mirror-RANK`, another node's copy of that journal; and `tensors-GROUP`, the state of a
group of ranks that are replicas of each other. The plan's `groups` has an entry for each rank.

A *holder* is a node on which the rescue has saved a file. A *donor* is a holder that is chosen to send that
file, or a part of it. See docs/internals/same-step.md.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from cw_snapshot.same_step.plan import ReplayPlan, RollbackNeededError, needed_groups

MOST_DONORS = 8
"""How many nodes send a share of one file of tensors."""


class RescueHolders:
    """The files of one rescue on all nodes. They are named as in node/same_step/files.py."""

    def __init__(self) -> None:
        self._holders: dict[str, list[str]] = defaultdict(list)
        """The nodes that can send each file."""
        self._present: set[tuple[str, str]] = set()
        """Pairs of a node and a file that it has, whether from the rescue or fetched since."""

    @property
    def nodes(self) -> set[str]:
        return {node for holders in self._holders.values() for node in holders}

    def note_offered(self, node: str, files: Iterable[str]) -> None:
        for name in files:
            if (node, name) not in self._present:
                self._holders[name].append(node)
                self._present.add((node, name))

    def note_fetched(self, node: str, files: Iterable[str]) -> None:
        self._present.update((node, name) for name in files)

    def is_lost(self, rank: int) -> bool:
        """Return whether a rank has died, and so has not written its own journal."""
        return f"journal-{rank}" not in self._holders

    def _journal(self, rank: int) -> str:
        return f"mirror-{rank}" if self.is_lost(rank) else f"journal-{rank}"

    def require_all(self, plan: ReplayPlan) -> None:
        """:raises RollbackNeededError: no node has a file that some rank needs."""
        for rank in range(len(plan["groups"])):
            if self._journal(rank) not in self._holders:
                raise RollbackNeededError(f"no living node has the journal of rank {rank}")
            if not all(name in self._holders for name in tensor_files(plan, [rank])):
                raise RollbackNeededError(f"no living node has the state of rank {rank}")

    def sources(self, node: str, plan: ReplayPlan, ranks: Sequence[int]) -> dict[str, list[str]]:
        """Return the files that a node lacks for these ranks, each with the nodes that send it."""
        donors_by_file = {name: self._donors(node, name, 1) for name in map(self._journal, ranks)}
        # In a `mirrored` plan, the tensors are the copies that `--mirror` made while the job ran. Such a file
        # is sent whole, with the header that names its step, so it has one donor.
        max_donors = 1 if plan.get("mirrored") else MOST_DONORS
        donors_by_file |= {name: self._donors(node, name, max_donors) for name in tensor_files(plan, ranks)}
        return {name: donors for name, donors in donors_by_file.items() if (node, name) not in self._present}

    def second_copies(self, node: str, ranks: Iterable[int]) -> dict[str, list[str]]:
        """Like :meth:`sources`, for the journals of surviving ranks whose second copy was on a dead node."""
        single_copies = (f"journal-{rank}" for rank in ranks if f"mirror-{rank}" not in self._holders)
        return {
            name: self._donors(node, name, 1) for name in single_copies if (node, name) not in self._present
        }

    def _donors(self, node: str, name: str, max_donors: int) -> list[str]:
        holders = self._holders[name]
        first = zlib.crc32(f"{node} {name}".encode())  # so that spares, and files, use different donors
        return [holders[(first + offset) % len(holders)] for offset in range(min(max_donors, len(holders)))]

    def lost_state_bytes(
        self, plan: ReplayPlan, ranks: Mapping[str, Sequence[int]], sizes: Mapping[str, Mapping[str, int]]
    ) -> int:
        """Return the size of the dead ranks' state. Replicas on one node count once.

        :param ranks: the ranks of each node after the restore.
        :param sizes: the size of each file, by node.
        """
        total = 0
        for node, node_ranks in ranks.items():
            lost_ranks = filter(self.is_lost, node_ranks)
            total += sum(sizes.get(node, {}).get(name, 0) for name in tensor_files(plan, lost_ranks))
        return total


def tensor_files(plan: ReplayPlan, ranks: Iterable[int]) -> set[str]:
    return {f"tensors-{group}" for rank in ranks for group in needed_groups(plan, rank)}
