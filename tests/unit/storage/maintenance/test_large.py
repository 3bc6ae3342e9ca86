"""A large repository: where its objects go, and what a take, a restore and a folder's prune touch."""

from __future__ import annotations

import threading
from dataclasses import replace
from datetime import timedelta

import pytest

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.locations import read_locations
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionPolicy
from cw_snapshot.storage.errors import PrunedMeanwhileError, PruneRefusedError
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.maintenance import prune_pace
from cw_snapshot.storage.maintenance.large import prune_by_folder
from cw_snapshot.storage.maintenance.large.spread_trees import check_spread_trees
from cw_snapshot.storage.maintenance.prune import PruneOptions, PruneResult, prune
from cw_snapshot.storage.maintenance.rebuild_index import rebuild_index
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory
from cw_snapshot.storage.write.stream_writer import large_pack_target
from tests.support.storage.doubles import (
    DAY,
    HOUR,
    SMALL_CHUNKS,
    FaultyBackend,
    over,
    random_pages,
    run_prune,
    sound,
    store,
)
from tests.support.storage.job_takes import as_older_release, holds, store_job, watched

A, B, C, D, E = (random_pages(20, seed) for seed in range(5))
APART = [[0], [1]]
FIRST, SECOND = (TreeHistory("job", tree).folder for tree in range(2))


@pytest.fixture
def large(backend, clock) -> Repository:
    return Repository.init(backend, chunker=SMALL_CHUNKS, large=True)


@pytest.fixture
def spreading(monkeypatch) -> None:
    """Takes reuse the packs of former folders, as those of the release a357bd17 do."""
    monkeypatch.setattr(KnownChunks, "_is_in_own_folder", lambda *_: True)


def folders_below(backend, prefix: str) -> set[str]:
    return {layout.folder_in(name) for name in backend.names(prefix)}


def free(repository: Repository, clock, **options) -> None:
    for _ in range(3):
        clock.sleep(DAY + 1)
        assert not run_prune(repository, **options).problems


def test_each_group_has_a_folder_and_the_commit_names_it(large, backend) -> None:
    commit = store_job(large, A, B, C, groups=[[0, 2], [1]]).commit()
    reopened = Repository.open(backend)
    assert [node.folders for node in reopened.read_commit(commit.ref).nodes] == [{FIRST}, {SECOND}, {FIRST}]
    assert folders_below(backend, "packs/") == {FIRST, SECOND}
    assert folders_below(backend, "index/") == {"", FIRST, SECOND}
    assert holds(reopened, commit, A, B, C) and sound(reopened)


def test_the_groups_of_2048_nodes_spread_over_the_folders() -> None:
    groups = [range(first, first + 8) for first in range(0, 2048, 8)]
    assert len({TreeHistory("job", group[3], group=group).folder for group in groups}) >= 255


def test_the_groups_of_replicas_spread_as_well() -> None:
    assert len({TreeHistory("job", 0, group_number=number).folder for number in range(256)}) >= 255


def test_a_regrouped_tree_leaves_its_former_folder_at_the_cost_of_one_take(large) -> None:
    store_job(large, A, B).commit()
    for new_bytes in (len(B), 0):
        stored = store_job(large, A, B, groups=APART)
        assert stored.new_bytes == new_bytes
        assert [node.folders for node in stored.commit().nodes] == [{FIRST}, {SECOND}]


def test_more_objects_than_a_page_hide_no_folder(large, backend, monkeypatch) -> None:
    monkeypatch.setattr(prune_by_folder, "_PAGE", 1)
    large.delete_snapshot(store_job(large, A, B, C, groups=[[0], [1], [2]]).commit().ref)
    run_prune(large, alone=True, grace=timedelta())
    assert not backend.names("packs/")


def test_a_tree_whose_broker_knows_other_packs_names_no_folders(large) -> None:
    assert store(large, {"mem": [(0, A)]}).folders is not None
    assert store(large, {"mem": [(0, A + B)]}).folders is None


def test_takes_and_restores_read_only_their_own_trash(large, backend, clock) -> None:
    old = store_job(large, A, B, groups=APART).commit()
    store_job(large, C, C, groups=APART).commit()
    large.delete_snapshot(old.ref)
    clock.sleep(DAY + 1)
    run_prune(large)
    assert folders_below(backend, "trash/") == {FIRST, SECOND, trash.MANIFEST_FOLDER}
    seen, requests = watched(large)
    commit = store_job(seen, C + A).commit()
    assert holds(seen, commit, C + A)
    read = {layout.folder_in(name) for verb, name in requests if name.startswith("trash/") and verb != "list"}
    assert read == {FIRST, trash.MANIFEST_FOLDER}


def test_a_folders_prune_touches_no_other_folder(large, backend, clock) -> None:
    old = store_job(large, A, B, groups=APART).commit()
    kept = store_job(large, C, C, groups=APART).commit()
    large.delete_snapshot(old.ref)
    seen, requests = watched(large)
    before = set(backend.names(""))
    free(seen, clock, folders=(FIRST,))
    assert {layout.folder_in(name) for name in before - set(backend.names(""))} == {FIRST}
    foreign = (f"/{SECOND}/", kept.nodes[1].digest, kept.nodes[1].locations)
    assert [name for _, name in requests if any(part in name for part in foreign)] == []
    assert holds(large, kept, C, C)


@pytest.mark.usefixtures("spreading")
def test_a_regrouped_tree_keeps_what_it_reuses_from_its_former_folder(large, clock) -> None:
    first = store_job(large, A, B).commit()
    second = store_job(large, C, B + C, groups=APART).commit()
    assert second.nodes[1].folders == {FIRST, SECOND}
    large.delete_snapshot(first.ref)
    free(large, clock, repack_located=True)
    assert holds(large, second, C, B + C) and sound(large)


def test_two_folders_do_not_rely_on_each_others_copy(large, backend, clock) -> None:
    """An older release's tree counts in both folders, and each has its chunks."""
    twice = store_job(large, A, A, groups=APART).commit()
    older = store_job(as_older_release(large), A).commit()
    assert older.nodes[0].folders is None
    large.delete_snapshot(twice.ref)
    for name in backend.names("locations/"):
        backend.delete(name)
    free(large, clock)
    assert folders_below(backend, "packs/") == {FIRST, SECOND}
    assert holds(large, older, A)


def test_a_late_commit_does_not_count_on_another_folder(large, clock) -> None:
    store_job(large, A, job="other").commit()
    late = store_job(large, A)
    clock.sleep(DAY + 1)
    for _ in range(2):
        run_prune(large, folders=(FIRST,))
        clock.sleep(DAY + 1)
    with pytest.raises(PrunedMeanwhileError, match="chunks"):
        late.commit()


@pytest.mark.usefixtures("spreading")
def test_a_pack_without_index_and_locations_is_kept(large, backend, clock) -> None:
    first = store_job(large, A, B).commit()
    second = store_job(large, C, B + C, groups=APART).commit()
    large.delete_snapshot(first.ref)
    for name in [*backend.names("locations/"), *backend.names(f"index/{FIRST}/")]:
        backend.delete(name)
    free(large, clock)
    rebuild_index(large)
    assert holds(large, second, C, B + C)


def test_an_older_releases_pack_with_a_damaged_footer_is_kept(large, backend, clock) -> None:
    older = store_job(as_older_release(large), A).commit()
    for name in backend.names("locations/"):
        backend.delete(name)
    for name in backend.names("packs/"):
        backend.put(name, bytes(backend.get_range(name))[:-1] + b"?")
    assert holds(large, older, A)
    free(large, clock)
    assert holds(large, older, A)


def test_a_damaged_folder_stops_the_rules_but_not_the_other_folders(large, backend, clock) -> None:
    older = store_job(large, A, A, groups=APART).commit()
    before = set(backend.names("packs/"))
    clock.sleep(HOUR)
    store_job(large, B, B, groups=APART).commit()
    for name in set(backend.names(f"packs/{FIRST}/")) - before:
        backend.delete(name)
    with pytest.raises(PruneRefusedError):
        run_prune(large, policy=RetentionPolicy(last=1))
    assert holds(large, older, A, A)

    large.delete_snapshot(older.ref)
    result = run_prune(large, alone=True, grace=timedelta())
    assert [(problem.code, problem.fields["folder"]) for problem in result.problems] == [
        ("folder-not-pruned", FIRST)
    ]
    assert {layout.folder_in(name) for name in before - set(backend.names("packs/"))} == {SECOND}


def whole_and_spread(large: Repository, clock, *, older_release: bool = False) -> tuple[Commit, Commit]:
    """Return a snapshot, and a later one whose second tree needs packs in two folders, and none of the first
    snapshot's packs.
    """
    whole = store_job(large, A, A).commit()
    clock.sleep(HOUR)
    between = store_job(large, C, B + D).commit()
    writer = as_older_release(large) if older_release else large
    spread = store_job(writer, C, B + E, groups=APART).commit()
    assert spread.nodes[1].folders == (None if older_release else {FIRST, SECOND})
    large.delete_snapshot(between.ref)
    return whole, spread


@pytest.mark.parametrize("older_release", [False, True])
@pytest.mark.parametrize("lost", ["reused", "new"])
@pytest.mark.usefixtures("spreading")
def test_a_damaged_tree_of_several_folders_stops_the_rules(
    large, backend, clock, lost: str, older_release: bool
) -> None:
    whole, spread = whole_and_spread(large, clock, older_release=older_release)
    of_first, of_second = (
        {pack.digest for pack in read_locations(large, node.locations)} for node in spread.nodes
    )
    is_reused = {digest: layout.folder_of_pack(digest) == FIRST for digest in of_second - of_first}
    pack = next(digest for digest in is_reused if is_reused[digest] == (lost == "reused"))
    backend.delete(layout.pack_name(pack))

    def as_agents_do(options: PruneOptions) -> PruneResult:
        total = PruneResult()
        for folder in options.folders:
            total.add(prune(Repository.open(backend), replace(options, folders=(folder,))))
        return total

    for elsewhere in (None, as_agents_do):
        with pytest.raises(PruneRefusedError) as refused:
            prune(large, PruneOptions(policy=RetentionPolicy(last=1)), prune_elsewhere=elsewhere)
        assert refused.value.evidence
    assert holds(large, whole, A, A)

    newest = store_job(large, A, A).commit()
    run_prune(large, policy=RetentionPolicy(last=1))
    assert large.list_snapshots() == [newest.ref], "damage of an expired snapshot stops nothing"


@pytest.mark.parametrize("older_release", [False, True])
@pytest.mark.usefixtures("spreading")
def test_a_tree_of_several_folders_is_whole_without_its_shortcuts(
    large, backend, clock, older_release: bool
) -> None:
    whole, spread = whole_and_spread(large, clock, older_release=older_release)
    for name in backend.names("locations/"):
        backend.delete(name)
    clock.sleep(DAY + 1)
    assert run_prune(large, policy=RetentionPolicy(last=1)).removed == [whole.ref]
    assert holds(large, spread, C, B + E)


@pytest.mark.parametrize("moment", ["locations/", "packs/", "index/"])
@pytest.mark.usefixtures("spreading")
def test_a_repack_during_the_check_is_no_damage(large, backend, clock, moment: str) -> None:
    _, spread = whole_and_spread(large, clock)
    if moment == "index/":
        for name in backend.names("locations/"):
            backend.delete(name)
    before = set(backend.names("packs/"))
    once = threading.Lock()

    def repack(verb: str, name: str) -> None:
        if name.startswith(moment) and verb != "list" and once.acquire(blocking=False):
            free(large, clock, repack_located=True, most_unused=0)

    seen = over(large, FaultyBackend(backend, before=repack))
    check_spread_trees(seen, [spread], lambda folders: True, PruneOptions(threads=1))
    assert set(backend.names("packs/")) - before, "chunks have moved"


@pytest.mark.usefixtures("spreading")
def test_the_check_before_the_rules_touches_only_the_trees_folders(large, clock) -> None:
    whole, _ = whole_and_spread(large, clock)
    job = next(job for job in map(str, range(9)) if TreeHistory(job).folder not in (FIRST, SECOND))
    (other,) = store_job(large, A, job=job).commit().nodes
    seen, requests = watched(large)
    checked = run_prune(seen, folders=(FIRST, SECOND), dry_run=True, ignored=frozenset([whole.ref]))
    assert not checked.problems
    foreign = (f"/{TreeHistory(job).folder}/", other.digest, other.locations)
    names = [name for _, name in requests]
    assert [n for n in names if n in ("packs/", "index/") or any(part in n for part in foreign)] == []


def test_a_dry_run_counts_what_the_rules_would_free(large, backend, clock) -> None:
    for data in (A, B):
        store_job(large, data, data, groups=APART).commit()
        clock.sleep(DAY + 1)
    before = backend.names("")
    planned = run_prune(large, policy=RetentionPolicy(last=1), dry_run=True)
    assert backend.names("") == before
    done = run_prune(large, policy=RetentionPolicy(last=1))
    assert (planned.removed, planned.marked_bytes) == (done.removed, done.marked_bytes) and done.marked_bytes


def test_a_lost_or_damaged_fence_is_replaced(large, backend) -> None:
    (fence,) = backend.names("index/")
    backend.delete(fence)
    run_prune(large)
    assert backend.names("index/") == [fence]
    whole = bytes(backend.get_range(fence))
    backend.put(fence, b"damaged")
    rebuild_index(large)
    assert bytes(backend.get_range(fence)) == whole


def test_an_ordinary_repository_has_no_folders_to_choose(repository) -> None:
    with pytest.raises(UsageError, match="repo upgrade"):
        run_prune(repository, folders=(FIRST,))


@pytest.mark.parametrize(("seconds_a_deletion", "is_behind"), [(1, False), (2 * HOUR, True)])
def test_a_prune_that_falls_behind_says_what_to_do(
    repository, backend, clock, monkeypatch, seconds_a_deletion: float, is_behind: bool
) -> None:
    monkeypatch.setattr(prune_pace, "_SAMPLE", 1)
    repository.delete_snapshot(store_job(repository, A).commit().ref)
    clock.sleep(DAY + 1)
    run_prune(repository)
    clock.sleep(DAY + 1)
    store_job(repository, B).commit()

    def wait(verb: str, name: str) -> None:
        if verb == "delete" and name.startswith("packs/"):
            clock.sleep(seconds_a_deletion)

    lines = []
    result = prune(over(repository, FaultyBackend(backend, before=wait)), PruneOptions(), log=lines.append)
    assert result.deleted
    assert any("repo upgrade" in line for line in lines) == is_behind
    assert ("--on-agents" in prune_pace.falling_behind(result.seconds_for_an_hour, large=True)) == is_behind


@pytest.mark.parametrize(
    ("stream_gib", "memory_gib", "uploads", "mib"),
    [
        (75, 40, 128, 256),
        (75, 10, 128, 64),
        (20, 40, 128, 128),
        (1, 40, 128, 32),
        (75, 0, 128, 32),
        (1, 1, 2, 256),
    ],
)
def test_packs_are_as_large_as_keeps_all_uploads_busy(stream_gib, memory_gib, uploads, mib) -> None:
    assert large_pack_target(stream_gib << 30, memory_gib << 30, uploads) == mib << 20
