"""What `repo export` refuses; that criu restores what it writes is tested in tests/root/test_export.py."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import NodeManifest
from cw_snapshot.storage.read.bytes_streams import BytesSource
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.cli.fixtures import Run
from tests.support.tree_facts import tree_facts


def test_nothing_is_written_over(run: Run, snapshot: str, tmp_path: Path) -> None:
    (tmp_path / "plain" / "node1").mkdir(parents=True)
    done = run("repo", "export", snapshot, str(tmp_path / "plain"))
    assert done.code == 3
    assert "node1 exists already" in done.err


def test_a_node_that_is_not_there(run: Run, snapshot: str, tmp_path: Path) -> None:
    done = run("repo", "export", snapshot, str(tmp_path / "plain"), "--node", "node7")
    assert done.code == 6
    assert "node1" in done.err and not (tmp_path / "plain").exists()


def test_too_little_room(run: Run, repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run("repo", "init")
    opened = Repository.open(str(repository))
    with TreeWriter(opened, LocalBroker(opened.load_index()), threads=1, memory=128 << 20) as writer:
        writer.add_stream("pages/1", BytesSource(b"x" * (2 << 20)), "1")
        manifest = writer.finish(tree_facts())
    nodes = [NodeManifest("node1", manifest.digest, manifest.size)]
    opened.commit(job="llama", incarnation=0, nodes=nodes, indexes=[], name="large")
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_bavail=256, f_frsize=4096))
    done = run("repo", "export", "large", str(tmp_path / "plain"))
    assert done.code == 3
    assert "need 2 MiB" in done.err and "has 1 MiB free" in done.err
    assert not list((tmp_path / "plain").iterdir())


def test_a_failed_export_leaves_nothing(run: Run, snapshot: str, tmp_path: Path) -> None:
    """This snapshot has no images of criu; the next try is not in the way of the first."""
    for _ in range(2):
        done = run("repo", "export", snapshot, str(tmp_path / "plain"))
        assert done.code == 7
        assert ".img cannot be read" in done.err
        assert not list((tmp_path / "plain").iterdir())
