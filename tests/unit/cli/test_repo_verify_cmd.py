"""`repo verify` tells which snapshots are whole."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import NodeManifest
from cw_snapshot.storage.read.bytes_streams import BytesSource
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.cli.fixtures import Run


def test_verify(run: Run, snapshot: str, repository: Path) -> None:
    assert run("repo", "verify", "--json").json["sound"] == [f"llama/{snapshot}"]
    assert "1 of 1 snapshots are sound" in run("repo", "verify", "--read-data").out
    for path in (repository / "manifests").iterdir():
        path.write_bytes(b"")
    done = run("repo", "verify", "--sample", "5%")
    assert done.code == 7
    assert f"llama/{snapshot} is DAMAGED" in done.out


def take(repository: Path, job: str) -> str | None:
    """A snapshot of a short text; the digest of its index object."""
    opened = Repository.open(str(repository))
    with TreeWriter(opened, LocalBroker(opened.load_index()), threads=1, memory=128 << 20) as writer:
        writer.add_stream("file", BytesSource(f"text of {job}".encode()), "files", 9)
        manifest = writer.finish({})
    opened.commit(job=job, incarnation=0, nodes=[NodeManifest("n", manifest.digest, manifest.size)])
    return manifest.index


def test_mark(run: Run, repository: Path) -> None:
    """What is lost, and nothing that a new index would give back."""
    run("repo", "init")
    take(repository, "lost")
    (pack,) = (path for path in (repository / "packs").rglob("*") if path.is_file())
    data = bytearray(pack.read_bytes())
    data[20] ^= 1
    pack.write_bytes(data)
    (repository / "index" / str(take(repository, "unindexed"))).unlink()
    done = run("repo", "verify", "--read-data", "--mark")
    assert done.code == 7
    assert "lost/" in done.out and "1 of 2 snapshots are sound" in done.out and "repair-index" in done.out
    marked = {s["job"]: s["marked"] for s in run("list", "--json").json["snapshots"]}
    assert marked == {"lost": True, "unindexed": False}
    assert list((repository / "trash").iterdir()), "no take relies on it"


@pytest.mark.parametrize("damage", ["truncated", "flipped", "missing"])
def test_the_advice_leads_on_and_helps(run: Run, repository: Path, damage: str) -> None:
    run("repo", "init")
    take(repository, "job")
    (pack,) = (repository / "packs").glob("*/*")
    data = bytearray(pack.read_bytes())
    data[20] ^= 1
    pack.write_bytes(data[:-9] if damage == "truncated" else data)
    if damage == "missing":
        pack.unlink()
    for command in (["verify", "latest:job"], ["repo", "verify", "--read-data"]):
        assert "Fix: `cw-snapshot repo verify --read-data --mark`" in run(*command).out
    advice = run("repo", "verify", "--read-data", "--mark").out.partition("Fix: ")[2]
    assert advice.startswith("take a new snapshot")
    assert "verify" not in advice
    take(repository, "job")
    assert "2 of 2 snapshots are sound" in run("repo", "verify", "--read-data").out


def test_shares(run: Run, snapshot: str) -> None:
    assert run("repo", "verify", "--sample", "0").code == 2
    assert run("repo", "verify", "--sample", "5%", "--read-data").code == 2
