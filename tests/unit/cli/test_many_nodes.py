"""What is printed about a job of thousands of nodes stays short."""

import json
import shlex
from types import SimpleNamespace

from cw_snapshot.cli import migrate_cmd, restore_cmd, show_cmd, take_cmd
from cw_snapshot.cli.base.command import report_error
from cw_snapshot.cli.base.take_output import print_plan
from cw_snapshot.cli.restore_cmd import placement_lines
from cw_snapshot.coordinator.cluster.agents import NodeUnreachableError
from cw_snapshot.coordinator.config.node_lists import parse
from cw_snapshot.coordinator.operations.failures import RestoreInDoubtError
from cw_snapshot.coordinator.operations.reports import RestoreReport, TakePlan, TakeReport
from cw_snapshot.coordinator.policy.event_text import event_text
from cw_snapshot.coordinator.policy.healing.outages import NO_PROOF, Outage
from cw_snapshot.coordinator.schedulers.host_lists import nodes_argument, nodes_text
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines, moves_text
from cw_snapshot.snapshot.findings import Finding, Severity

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


def findings_of(node):
    texts = ["the disk is small", *["the clock is wrong"] * (node == "gpu0777")]
    return [Finding("code", Severity.WARNING, text).to_json() for text in texts]


def assert_short(text, *expected):
    assert len(text) < 1500, text[:3000]
    for part in expected:
        assert part in text


def test_a_suggested_command_keeps_the_order_of_the_trees():
    nodes = [*NODES[:7], "spare9", "spare10", *NODES[9:]]
    assert nodes_argument(nodes) == "'gpu[0000-0006],spare[9-10],gpu[0009-2047]'"
    for order in (nodes, nodes[::-1]):
        assert parse(*shlex.split(nodes_argument(order))) == order


def test_lines_are_merged_only_if_there_are_many():
    lines = [f"{node}: exit status {9 if node == 'gpu0002' else 1}" for node in NODES]
    assert merge_lines(lines[:8]) == lines[:8]
    assert merge_lines(["first", *lines, "last"]) == [
        "first",
        "gpu[0000-0001,0003-2047]: exit status 1",
        "gpu0002: exit status 9",
        "last",
    ]
    assert merge_lines(f"pid {pid} hangs" for pid in range(2048))[32:] == ["and 2,016 more"]


def test_a_pid_in_each_line_does_not_hide_the_node_that_differs():
    lines = merge_lines(f"{node}: pid {at} Xid {79 if at == 777 else 13}" for at, node in enumerate(NODES))
    assert lines[4:] == ["gpu0777: pid 777 Xid 79"]


def test_ranges_of_moves_keep_their_pairs():
    moves = dict(zip(NODES[:9], [NODES[20], *NODES[12:20]], strict=True))
    assert moves_text(moves) == "gpu[0000-0008] -> gpu0020,gpu[0012-0019]"


def test_an_error_is_short_and_its_json_is_whole(capsys):
    evidence = [
        NodeUnreachableError(node=node, address=f"10.0.{at >> 8}.{at % 256}:7000", why="timeout").message
        for at, node in enumerate(NODES)
    ]
    evidence.insert(1000, "gpu0777: no space")
    error = RestoreInDoubtError(job="job", nodes=NODES, cause="none", evidence=evidence)
    report_error(error, as_json=True)
    printed = capsys.readouterr()
    assert_short(printed.err, "on gpu[0000-2047],", "similar for gpu[0003-2047]", "gpu0777: no space")
    assert json.loads(printed.out)["evidence"] == error.evidence == evidence
    assert error.nodes == NODES


def test_a_takes_warnings(capsys):
    facts = {node: {"findings": findings_of(node)} for node in NODES}
    take_cmd._warn(TakeReport("job", node_facts=facts, notes=[f"{node}: a note" for node in NODES]))
    assert_short(capsys.readouterr().err, "small [gpu[0000-2047]]", "wrong [gpu0777]", "2047]: a note")


def test_a_takes_plan_has_rows_for_the_nodes_that_differ(capsys):
    usual = dict.fromkeys(("processes", "threads", "read_bytes", "extra_memory_bytes", "durable_seconds"), 9)
    nodes = {
        node: {"predicted": {**usual, "pause_seconds": 1 + at / 10_000}, "findings": findings_of(node)}
        for at, node in enumerate(NODES)
    }
    nodes["gpu0042"]["predicted"]["pause_seconds"] = 3
    print_plan(TakePlan("job", nodes))
    assert_short(capsys.readouterr().out, "\ngpu0042 ", ": gpu[0000-0041,0043-", "gpu0777: the clock")


def test_a_restores_plan(capsys):
    facts = {
        node: {"findings": findings_of(node), "files": [{"act": "keep", "path": f"/{at}.log", "why": ""}]}
        for at, node in enumerate(NODES)
    }
    facts["gpu0042"]["files"][0]["act"] = "rewind"
    restore_cmd._print_plan(RestoreReport("job", "id", True, trees=placed([7]), node_facts=facts))
    assert_short(capsys.readouterr().out, "gpu0007 -> spare7", "gpu[0000-2047]: warning", "gpu0042: rewind")


def test_show_prints_one_tree_of_each_kind(capsys):
    usual = {"processes": [{"pid": 2, "parent": 1, "memory": {"data_bytes": 1}}], "files": [], "sockets": []}
    kernels = {"gpu0000": "6.8", "gpu0042": "5.15"}
    trees = {node: {**usual, "platform": {"kernel": kernels[node], "criu": "4.1"}} for node in kernels}
    groups = [[node for node in NODES if node != "gpu0042"], ["gpu0042"]]
    show_cmd._print_trees(trees, groups, environment=False)
    assert_short(capsys.readouterr().out, "node gpu0000:", "gpu[0001-0041,0043-2047]", "gpu0042: kernel 5.15")


def test_a_migration_of_all_nodes(capsys):
    trees = placed(range(2048))
    migrate_cmd._print_report(
        SimpleNamespace(job="job", pause_seconds=1, snapshot="", trees=trees, communicators=None)
    )
    assert_short(capsys.readouterr().out, "gpu0000 -> spare0", "gpu[0003-2047]")


def test_alerts():
    lost = {"event": "lost", "job": "job", "evidence": [f"{node} is silent" for node in NODES]}
    assert event_text(lost).endswith("down: gpu[0000-2047] is silent")
    outage = Outage(0, 0, nodes=NODES).blocked("job", next(iter(NO_PROOF)), "", ())
    assert outage.command == "cw-snapshot recover job --assume-dead 'gpu[0000-2047]'"
    assert outage.waits_for == "proof that gpu[0000-2047] are dead"
