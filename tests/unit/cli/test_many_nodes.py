"""What is printed about a job of thousands of nodes stays short."""

from cw_snapshot.cli.restore_cmd import placement_lines
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text

NODES = [f"gpu{number:04}" for number in range(2048)]


def placed(moved):
    return [
        {"tree": tree, "from": node, "to": f"spare{tree}" if tree in moved else node, "addresses": {}}
        for tree, node in enumerate(NODES)
    ]


def test_few_nodes_keep_their_order_and_many_become_ranges():
    assert nodes_text(["n2", "n1"]) == "n2, n1"
    assert nodes_text(NODES) == "gpu[0000-2047]"


def test_a_restore_names_only_the_trees_that_have_moved():
    assert placement_lines(placed([7])) == [
        "tree 7: gpu0007 -> spare7",
        "on the same node as before: 2047 of 2048 trees",
    ]
    assert placement_lines(placed(range(2048))) == [
        "2048 trees: gpu[0000-2047] -> spare[0-2047]; --json has each tree's node"
    ]
