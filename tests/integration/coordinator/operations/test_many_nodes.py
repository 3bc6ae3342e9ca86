"""What the coordinator sends and receives for each node of a job, with simulated agents."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from benchmarks.scale.coordinator import operations, store_tree
from benchmarks.scale.costs import Cost


def traffic(cost: Cost) -> tuple[float, float]:
    """The messages for each node, and their bytes."""
    assert cost.requests and cost.transferred
    return cost.requests / cost.count, cost.transferred / cost.count


def test_messages_depend_neither_on_the_bytes_nor_on_the_nodes(tmp_path: Path) -> None:
    small = operations(8, tmp_path / "small", store_tree(tmp_path / "small", 640))
    large = operations(40, tmp_path / "large", store_tree(tmp_path / "large", 6400))
    for command in ("take", "ps", "restore"):
        assert traffic(large[command])[0] == traffic(small[command])[0]
    assert traffic(large["take"])[1] < 1.1 * traffic(small["take"])[1]
    # Every node needs all addresses, of which each node has 16.
    assert traffic(large["restore"])[1] - traffic(small["restore"])[1] < (40 - 8) * 16 * 8


def test_older_agents_still_get_their_claims_answered_and_all_addresses(tmp_path: Path) -> None:
    costs = operations(8, tmp_path / "stored", replace(store_tree(tmp_path / "stored", 6400), old=True))
    assert traffic(costs["take"])[1] > 6400 * 33
    assert traffic(costs["restore"])[1] > 8 * 16 * 2 * 20
