"""Connections within a job stay on its nodes, and takes and restores decide as if they had seen them."""

from __future__ import annotations

import json
import random
from types import SimpleNamespace

import pytest

from cw_snapshot.coordinator.dataplane import outlines
from cw_snapshot.coordinator.node.phases.tree_connections import TreeConnections
from cw_snapshot.coordinator.operations.containers import old_tree
from cw_snapshot.coordinator.operations.on_nodes.inner_connections import without_inner_connections
from cw_snapshot.coordinator.operations.placement import PlacementError, place
from cw_snapshot.snapshot.network.socket_peers import TcpConnection
from cw_snapshot.snapshot.network.tcp import digests, resets
from cw_snapshot.snapshot.preflight.job.socket_findings import outside_finding

NODES = {f"n{number}": {"eth0": [f"10.0.0.{number}"]} for number in range(20)}


def mesh(trees: int, connections: int) -> list[list[tuple[str, str]]]:
    """Return each tree's ends of random connections. Tree N is on node N."""
    chance = random.Random(connections)  # noqa: S311
    ends = [[] for _ in range(trees)]
    for _ in range(connections):
        pair = chance.sample(range(trees), 2)
        client, server = (f"10.0.0.{tree}:{chance.randrange(32768, 61000)}" for tree in pair)
        ends[pair[0]].append((client, server))
        ends[pair[1]].append((server, client))
    return ends


def sockets(ends):
    return [{"kind": "tcp", "state": "established", "local": a, "remote": b} for a, b in ends]


def warnings(ends):
    connections = [TcpConnection(a.rsplit(":", 1), b.rsplit(":", 1), 0) for a, b in ends]
    return [outside_finding("pid 7 fd 3", connection) for connection in connections]


def take(at_preflight, dumped=None):
    """Return the findings and the outlines that reach the coordinator."""
    dumped = dumped or at_preflight
    trees = [TreeConnections() for _ in dumped]
    for tree, ends in zip(trees, at_preflight, strict=True):
        assert tree.hold_back(warnings(ends)) == []
    sent = [tree.digest(sockets(ends)) for tree, ends in zip(trees, dumped, strict=True)]
    for tree in trees:
        tree.unbalanced = digests.unbalanced_counters(sent)
    outlined = [tree.outline({"sockets": sockets(ends)}) for tree, ends in zip(trees, dumped, strict=True)]
    return [tree.unmatched_findings() for tree in trees], outlined


def old_trees(outlined, nodes):
    return [old_tree(node, NODES[node], outline) for node, outline in zip(nodes, outlined, strict=True)]


def test_what_is_reported_does_not_grow_with_the_inner_connections() -> None:
    # To a store, to another program on a node of the job, and to a daemon with its own port on each node.
    outside = [
        [
            (f"10.0.0.{tree}:{40000 + tree}", "192.0.2.1:443"),
            (f"10.0.0.{tree}:{41000 + tree}", "10.0.0.0:6379"),
            ("127.0.0.1:60999", f"127.0.0.1:{33000 + 2731 * tree}"),
        ]
        for tree in range(8)
    ]
    sizes = set()
    for connections in (100, 2000):
        findings, outlined = take([a + b for a, b in zip(mesh(8, connections), outside, strict=True)])
        assert findings == list(map(warnings, outside))
        assert list(map(outlines.sockets_in, outlined)) == list(map(sockets, outside))
        sizes.add(len(json.dumps(outlined)))
    assert len(sizes) == 1


@pytest.mark.parametrize("lost", [1, 5, 60])
def test_ends_without_a_counterpart_are_outside_and_no_others(lost: int) -> None:
    at_preflight = mesh(4, 400)
    dumped = mesh(4, 400)
    del at_preflight[1][:lost], dumped[2][:lost]
    findings, outlined = take(at_preflight, dumped)

    def kept(by_tree):
        trees = dict(enumerate(by_tree))
        return without_inner_connections({t: [f.to_json() for f in own] for t, own in trees.items()}, {})

    assert kept(findings) == kept(map(warnings, at_preflight))
    outside = resets.external_connections(list(map(outlines.sockets_in, outlined)))
    assert outside == resets.external_connections(list(map(sockets, dumped)))
    assert sum(map(len, outside)) == lost


def test_only_the_other_end_at_the_same_time_cancels_an_end() -> None:
    end = ("172.17.0.1:40000", "172.17.0.2:50000")  # as on every node's bridge
    assert take([[end], [end]])[0] == [warnings([end])] * 2
    assert take([[end], []], [[], [end[::-1]]])[0] == [warnings([end]), []]


def test_without_an_answer_to_its_digest_a_tree_reports_every_connection() -> None:
    tree = TreeConnections()
    findings = warnings(mesh(2, 50)[0])
    tree.hold_back(findings)
    assert tree.unmatched_findings() == findings


def test_outlines_give_the_same_placement() -> None:
    ends = mesh(3, 50)
    short = old_trees(take(ends)[1], ["n0", "n1", "n2"])
    whole = old_trees([outlines.outline_of({"sockets": sockets(own)}) for own in ends], ["n0", "n1", "n2"])
    assert place(short, ["n1", "n8", "n2"], NODES) == place(whole, ["n1", "n8", "n2"], NODES)
    with pytest.raises(PlacementError) as refused:
        place(short, ["n1", "n8", "n2"], NODES | {"n8": {}})
    assert "uses the address 10.0.0.1" in refused.value.evidence[0]


@pytest.mark.parametrize(("nodes", "needed"), [("n7 n8 n8", False), ("n7 n8 n9", True), ("n7 n7 n7", True)])
def test_all_sockets_are_needed_only_if_trees_part_or_join(nodes: str, needed: bool) -> None:
    first, others = mesh(2, 10)
    old = old_trees(take([first, others[:5], others[5:]])[1], ["n0", "n1", "n1"])
    assert place(old, nodes.split(), NODES).needs_all_sockets == needed


def test_metadata_is_read_only_without_usable_outlines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outlines, "whole_outlines", lambda *_: "from the metadata")
    outlined = take(mesh(2, 10))[1]

    def read(**summary):
        return outlines.outlines_of_trees(None, SimpleNamespace(summary=summary, nodes=["n0", "n1"]))

    assert read(outlines=outlines.encode_outlines(outlined)) == outlined
    assert read() == "from the metadata"
    for bad in ("AAAA", 7, outlines.encode_outlines([{}, {}]), outlines.encode_outlines(outlined[:1])):
        assert read(outlines=bad) == "from the metadata"


def test_connections_to_a_tree_that_has_migrated_stay_on_their_nodes() -> None:
    real = mesh(8, 2000)
    shown = [[(local, remote.replace("10.0.0.3:", "10.0.0.19:")) for local, remote in ends] for ends in real]
    findings, outlined = take(shown, real)
    assert not any(findings)
    assert not any(outline["sockets"] for outline in outlined)
