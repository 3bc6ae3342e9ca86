"""Divide a job's trees into the groups within which a take stores each new chunk only once.

Before a tree stores a chunk, it claims the chunk's id in its group, and only the first claim wins. So trees
that hold the same data (replicas) should meet in a group. They are recognized by a sample of the chunks that
each claimed in the last take: the smallest ids. Since ids are hashes, two samples overlap about as much as
the trees' chunks do (MinHash).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

GROUP_SIZE = 8
"""The most trees in a group. Its first tree keeps and answers the claims of all."""
_SAMPLE_SIZE = 16
_PREFIX = 4
_LEAST_OVERLAP = _SAMPLE_SIZE // 4
"""Two trees count as replicas if their samples have this much in common."""
_WORTH_REGROUPING = 0.9
"""New groups must store less than this share of what the old ones would."""


class ChunkSample:
    """The first bytes of the smallest chunk ids that a tree has claimed. For one thread at a time."""

    def __init__(self) -> None:
        self._smallest: list[bytes] = []

    def add(self, ids: Sequence[bytes]) -> None:
        has_room = len(self._smallest) < _SAMPLE_SIZE
        may_change = has_room or (ids and min(ids) < self._smallest[-1])
        if may_change:
            self._smallest = sorted({*self._smallest, *(chunk_id[:_PREFIX] for chunk_id in ids)})[
                :_SAMPLE_SIZE
            ]

    def hex(self) -> str:
        return b"".join(self._smallest).hex()


def choose_groups(
    trees: int, samples: Sequence[str] = (), before: Sequence[list[int]] = ()
) -> list[list[int]]:
    """Return the numbers of each group's trees. Replicas come together, and the rest is grouped in order.

    :param samples: each tree's `ChunkSample` of the last take, if that had as many trees.
    :param before: that take's groups. They stay unless others are clearly better: samples differ by chance,
        and in a large repository a tree with a new group stores all its data again.
    """
    groups: list[list[int]] = []
    for replicas in _replica_sets(samples if len(samples) == trees else [""] * trees):
        for start in range(0, len(replicas), GROUP_SIZE):
            part = replicas[start : start + GROUP_SIZE]
            if groups and len(groups[-1]) + len(part) <= GROUP_SIZE:
                groups[-1] += part
            else:
                groups.append(part)

    has_same_trees = len(samples) == trees == sum(map(len, before))
    # If the last take had twice as many groups or more, its trees were not grouped at all.
    may_stay = has_same_trees and len(before) < 2 * len(groups)
    if may_stay and _stored(groups, samples) >= _WORTH_REGROUPING * _stored(before, samples):
        return list(before)
    return sorted(map(sorted, groups))


def _values(sample: str) -> set[str]:
    """Split a sample, which is in hex, into its prefixes of chunk ids."""
    step = 2 * _PREFIX
    return {sample[start : start + step] for start in range(0, len(sample), step)}


def _stored(groups: Sequence[Sequence[int]], samples: Sequence[str]) -> int:
    """Return how many of the sampled chunks these groups would store."""
    return sum(len({prefix for tree in group for prefix in _values(samples[tree])}) for group in groups)


def _replica_sets(samples: Sequence[str]) -> list[list[int]]:
    """Return the sets of trees that have similar samples, in the order of their first trees.

    Comparing all pairs would be quadratic. Sorting by the values that other trees have too makes replicas
    neighbours. Values that most trees have, such as those of libraries, tell no shards apart.
    """
    values_by_tree = [_values(sample) for sample in samples]
    holders = Counter(value for values in values_by_tree for value in values)
    distinctive = {value for value, count in holders.items() if 1 < count <= len(samples) / 2}
    signatures = [sorted(values & distinctive) for values in values_by_tree]

    sets: list[list[int]] = []
    previous_signature: list[str] = []
    for tree in sorted(range(len(samples)), key=lambda tree: signatures[tree]):
        overlap = set(signatures[tree]).intersection(previous_signature)
        if len(overlap) >= _LEAST_OVERLAP:
            sets[-1].append(tree)
        else:
            sets.append([tree])
        previous_signature = signatures[tree]
    return sorted(map(sorted, sets))
