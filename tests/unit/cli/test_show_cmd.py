"""What is shown of a tree: no secrets, and nothing that steers the terminal."""

from __future__ import annotations

from pathlib import Path
from typing import Any, ClassVar

import pytest

from cw_snapshot.cli.show_cmd import _print_tree
from cw_snapshot.coordinator.admin.status.tree_document import tree_document
from cw_snapshot.coordinator.host.redaction import Redactor
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import NodeManifest
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.cli.fixtures import Run
from tests.support.tree_facts import tree_facts


def test_names_of_a_job_do_not_steer_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    memory = {"data_bytes": 0, "zero_bytes": 0}
    process = {
        "pid": 7,
        "parent": 0,
        "cmdline": ["a\x1b[2J", "b\nc\td"],
        "memory": memory,
        "environment": ["A=\x1b"],
    }
    file = {"path": "/tmp/\x07", "flags": 1, "size": 0, "carried": None}
    facts = {"kernel": "6", "criu": "4"}
    tree = {"platform": facts, "processes": [process], "files": [file], "sockets": []}
    _print_tree("node", tree, environment=True)
    out = capsys.readouterr().out
    assert "a?[2J b?c d" in out
    assert out.replace("\n", "").isprintable()


class Reader:
    """A snapshot's tree, without memory."""

    streams: ClassVar[dict[str, Any]] = {}
    metadata: ClassVar[dict[str, Any]] = {
        "processes": [{"pid": 7, "cmdline": ["train", "--token", "abc"], "environment": ["KEY=abc"]}],
        **dict.fromkeys(("platform", "files", "directories", "sockets", "stdio")),
    }


def test_secrets_are_hidden_unless_asked_for() -> None:
    reader: Any = Reader()
    (process,) = tree_document(reader, Redactor())["processes"]
    assert process["cmdline"] == ["train", "--token", "<redacted>"]
    assert process["environment"] == ["KEY=<redacted>"]
    (process,) = tree_document(reader, None)["processes"]
    assert process["cmdline"] == ["train", "--token", "abc"]
    assert process["environment"] == ["KEY=abc"]


def test_a_secret_is_hidden_where_nothing_names_it() -> None:
    reader: Any = Reader()
    process = {"pid": 7, "cmdline": ["train", "made-up-1", "https://h/x"], "environment": ["KEY=made-up-1"]}
    reader.metadata = Reader.metadata | {"processes": [process]}
    (shown,) = tree_document(reader, Redactor())["processes"]
    assert shown["cmdline"] == ["train", "<redacted>", "https://h/<redacted>"]


def test_two_trees_of_one_node(run: Run, repository: Path) -> None:
    run("repo", "init")
    opened = Repository.open(str(repository))
    manifests = []
    for cmdline in ("one", "two"):
        with TreeWriter(opened, LocalBroker(opened.load_index()), threads=1, memory=128 << 20) as writer:
            manifests.append(writer.finish(tree_facts(processes=[{"pid": 1, "cmdline": [cmdline]}])))
    nodes = [NodeManifest("node1", manifest.digest, manifest.size) for manifest in manifests]
    opened.commit(job="llama", incarnation=0, nodes=nodes, indexes=[], name="two", summary={})
    trees = run("show", "two", "--json").json["trees"]
    assert {name: tree["processes"][0]["cmdline"] for name, tree in trees.items()} == {
        "node1#0": ["one"],
        "node1#1": ["two"],
    }


def test_of_many_trees_only_the_printed_ones_need_their_manifests(run: Run, repository: Path) -> None:
    run("repo", "init")
    opened = Repository.open(str(repository))
    nodes = []
    for number in range(12):
        process = {"pid": 1, "parent": 0, "comm": "odd" if number == 5 else "train"}
        process |= {"cmdline": ["train", "made-up-1"], "environment": ["KEY=made-up-1"] * (number == 11)}
        with TreeWriter(opened, LocalBroker(opened.load_index()), threads=1, memory=128 << 20) as writer:
            ref = writer.finish(tree_facts(processes=[process]))
        # A manifest without streams is also its own metadata object.
        manifest = repository / "manifests" / ref.digest
        opened.backend.put(f"metadata/{ref.digest}", manifest.read_bytes())
        nodes.append(NodeManifest(f"n{number}", ref.digest, ref.size, metadata=ref.digest))
        if number not in (0, 5):
            manifest.unlink()
    opened.commit(job="llama", incarnation=0, nodes=nodes)
    shown = run("show", "llama")
    assert shown.code == 0, shown
    assert "node n0:" in shown.out and "node n5:" in shown.out and "n[1-4,6-11]" in shown.out
    assert "train <redacted>" in shown.out and "made-up-1" not in shown.out
    assert run("show", "llama", "--json").code == 7
