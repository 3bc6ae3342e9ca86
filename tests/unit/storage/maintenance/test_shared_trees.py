"""Versions of weights share trees: each is handled once, and counts for all versions that name it."""

from __future__ import annotations

from collections import Counter
from datetime import timedelta
from pathlib import Path

import numpy as np
import pytest

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.catalog.bad_marks import bad_snapshots, mark_bad
from cw_snapshot.storage.catalog.locations import read_locations
from cw_snapshot.storage.catalog.pins import list_pins, pin
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionPolicy
from cw_snapshot.storage.format.commit import NodeManifest
from cw_snapshot.storage.maintenance.prune import PruneOptions, prune
from cw_snapshot.storage.maintenance.stats import measure_repository
from cw_snapshot.storage.maintenance.usage import StoredPacks, scan_usage
from cw_snapshot.storage.maintenance.verify_repository import verify_repository
from cw_snapshot.storage.write.copier import SnapshotCopier
from cw_snapshot.storage.write.writer import TreeWriter
from cw_snapshot.tensors.series import Series
from tests.support.tensor_entries import PIECE, SIZE, checkpoint, content, is_whole, versions


class CountingBackend(DirectoryBackend):
    def __init__(self, root: Path) -> None:
        super().__init__(root, create=True)
        self.reads = Counter[str]()

    def get_range(self, name, offset=0, length=None):
        self.reads[name] += 1
        return super().get_range(name, offset, length)


@pytest.fixture
def source(tmp_path: Path) -> Repository:
    return Repository.init(CountingBackend(tmp_path / "source"))


@pytest.fixture
def target(tmp_path: Path) -> Repository:
    return Repository.init(CountingBackend(tmp_path / "target"))


def pack_of(repository: Repository, node: NodeManifest) -> Path:
    (pack,) = read_locations(repository, node.locations)
    return Path(repository.backend.location, layout.pack_name(pack.digest))


def prune_now(repository: Repository, **rules: int):
    return prune(repository, PruneOptions(RetentionPolicy(**rules), grace=timedelta(), alone=True))


def copier(source: Repository, target: Repository) -> SnapshotCopier:
    return SnapshotCopier(
        source, target, lambda broker: TreeWriter(target, broker, threads=1, memory=128 << 20), threads=1
    )


@pytest.mark.parametrize(
    "work",
    [
        prune_now,
        lambda r: verify_repository(r, threads=2, share=1),
        lambda r: measure_repository(r, threads=2),
    ],
    ids=["prune", "verify", "stats"],
)
def test_each_manifest_is_read_once(source: Repository, work) -> None:
    last = versions(source, 5)[-1]
    source.backend.reads.clear()
    work(source)
    assert [source.backend.reads[layout.manifest_name(node.digest)] for node in last.nodes] == [1] * 5


def test_a_prune_keeps_what_the_remaining_versions_need(source: Repository) -> None:
    made = versions(source, 5)
    source.delete_snapshot(made[4].ref)
    result = prune_now(source, last=1)
    assert result.removed == [version.ref for version in made[:3]]
    assert result.deleted == 1 and is_whole(source, made[3])


def test_retention_counts_each_kind_of_a_name(source: Repository) -> None:
    """A release that knows no kinds may have taken a job under such a name."""
    last = versions(source, 2)[-1]
    summary = {"owner": last.summary["owner"]}
    other = source.commit(job="m.weights", incarnation=0, nodes=last.nodes, summary=summary)
    prune_now(source, last=1)
    assert set(source.list_snapshots()) == {last.ref, other.ref}


@pytest.mark.parametrize("flip", [True, False], ids=["flipped bit", "missing pack"])
def test_damage_affects_all_versions_that_need_the_tree(source: Repository, flip: bool) -> None:
    made = versions(source, 5)
    pack = pack_of(source, made[2].nodes[2])
    data = bytearray(pack.read_bytes())
    data[SIZE // 2] ^= 1
    pack.write_bytes(data) if flip else pack.unlink()
    result = verify_repository(source, threads=2, share=1)
    assert set(result.damaged) == set(result.lost) == {version.ref for version in made[2:]}


def test_damage_is_reported_while_any_version_needs_the_tree(source: Repository) -> None:
    """Otherwise a prune would take what the others need for garbage."""
    made = versions(source, 3)
    source.backend.delete(layout.manifest_name(made[1].nodes[1].digest))
    affected = []

    def note(_, tree) -> None:
        source.backend.delete(made[1].ref.name)  # the first call is for the keyframe
        affected.extend(tree.entries if tree.problems else ())

    scan_usage([version.ref for version in made], StoredPacks(source, ()), note, threads=1)
    assert made[2].ref in affected


def test_stats_count_versions_and_each_tree_once(source: Repository) -> None:
    made = versions(source, 4)
    source.delete_snapshot(made[0].ref)
    usage = measure_repository(source, threads=2).jobs["m.weights"]
    assert usage.snapshots == 3
    assert usage.raw_bytes == usage.snapshot_bytes == usage.unique_bytes == 4 * SIZE


def test_copies_share_trees_too(source: Repository, target: Repository) -> None:
    made, first = versions(source, 3), copier(source, target)
    assert [first.copy(made[number]).seen_bytes // SIZE for number in (1, 0, 2)] == [2, 0, 1]
    (later,) = versions(source, 1, made[-1])
    assert copier(source, target).copy(later).seen_bytes == SIZE
    prune_now(target, last=1)
    assert is_whole(target, later)


def test_a_copied_checkpoint_loads(source: Repository, target: Repository) -> None:
    copier(source, target).copy(checkpoint(source))
    series, found = Series(target, "m.checkpoints", None), np.zeros(SIZE, np.uint8)
    series.open(series.find("step-7")).read({PIECE: found})
    assert np.array_equal(found, content(1000))


@pytest.mark.parametrize("marked", [True, False], ids=["marked", "deleted"])
def test_a_copy_relies_only_on_sound_entries(source: Repository, target: Repository, marked: bool) -> None:
    (first, second), copying = versions(source, 2), copier(source, target)
    copying.copy(first)
    pack_of(target, target.read_commit(first.ref).nodes[0]).unlink()
    mark_bad(target, first.ref) if marked else target.delete_snapshot(first.ref)
    assert copying.copy(second).seen_bytes == 2 * SIZE
    assert is_whole(target, second)


def test_a_copy_has_its_pin_and_its_mark_before_its_commit(source: Repository, target: Repository) -> None:
    pinned, bad = checkpoint(source), checkpoint(source)
    pin(source, pinned.ref)
    mark_bad(source, bad.ref)
    at_commit, real = [], target.add_commit

    def add_after_a_prune(commit):
        at_commit.append((list_pins(target), bad_snapshots(target)))
        prune(target, PruneOptions())  # it deletes pins and marks that have no commit
        return real(commit)

    target.add_commit = add_after_a_prune
    for commit in (pinned, bad):
        copier(source, target).copy(commit)
    assert at_commit == [({pinned.ref}, set()), ({pinned.ref}, {bad.ref})]
    assert (list_pins(target), bad_snapshots(target)) == at_commit[1]


@pytest.mark.parametrize("content", [None, b"{}"])
def test_verify_warns_of_a_spare_config_that_would_not_help(
    source: Repository, content: bytes | None
) -> None:
    warnings = []
    source.warn = warnings.append
    verify_repository(source, threads=1, share=0)
    source.backend.put("spare/config", content) if content else source.backend.delete("spare/config")
    verify_repository(source, threads=1, share=0)
    assert [warning.code for warning in warnings] == ["spare-config"]
