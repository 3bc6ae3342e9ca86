"""Trees that hold replicas get into one group."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

import pytest

from cw_snapshot.coordinator.dataplane.dedup.groups import GROUP_SIZE, ChunkSample, choose_groups


def samples(shard_of_tree: Sequence[int], common: int = 20) -> list[str]:
    """Each tree has 340 chunks of its shard, `common` that all trees have, and 40 that no other has."""
    random = Random(3)  # noqa: S311

    def ids(count: int) -> list[bytes]:
        return [random.randbytes(32) for _ in range(count)]

    everywhere, shards, found = ids(common), {shard: ids(340) for shard in shard_of_tree}, []
    for shard in shard_of_tree:
        sample = ChunkSample()
        for batch in ids(40), everywhere, shards[shard][:99], shards[shard][99:]:
            sample.add(batch)
        found.append(sample.hex())
    return found


@pytest.mark.parametrize("known", [[], ["00"] * 3, [""] * 18, samples(range(18)), ["nonsense"] * 18])
def test_without_replicas_trees_are_grouped_in_order(known: list[str]) -> None:
    assert choose_groups(18, known) == [[*range(8)], [*range(8, 16)], [16, 17]]


@pytest.mark.parametrize("replicas", [2, 3, 8, 16])
@pytest.mark.parametrize("common", [20, 250])
def test_replicas_that_are_far_apart_meet(replicas: int, common: int) -> None:
    shard_of_tree = [*range(12)] * replicas
    groups = choose_groups(len(shard_of_tree), samples(shard_of_tree, common))
    assert sorted(tree for group in groups for tree in group) == [*range(len(shard_of_tree))]
    assert max(map(len, groups)) <= GROUP_SIZE
    copies = sum(len({shard_of_tree[tree] for tree in group}) for group in groups)
    assert copies == 12 * -(-replicas // GROUP_SIZE)


def test_groups_stay_unless_others_are_clearly_better() -> None:
    samples = ["".join(f"{tree % 2}{value:07}" for value in range(16)) for tree in range(32)]
    as_good = [list(range(first, 32, 4)) for first in range(4)]
    assert choose_groups(32, samples, as_good) == as_good != choose_groups(32, samples)
    assert choose_groups(32, samples, choose_groups(32)) == choose_groups(32, samples)
    assert choose_groups(16, samples, as_good) == choose_groups(16)
