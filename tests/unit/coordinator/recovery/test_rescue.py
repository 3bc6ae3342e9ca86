"""Where a node keeps a rescue, and how its files and its plan reach other nodes."""

from __future__ import annotations

import io
import json
import os
import random
import shutil
from itertools import accumulate, pairwise
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.node.same_step import answers, files, transfer
from cw_snapshot.coordinator.node.same_step.files import RescueFolder, drop_rescues, rescue_costs
from cw_snapshot.coordinator.node.same_step.journals import _digest_fingerprints
from cw_snapshot.coordinator.node.same_step.plan_excerpts import excerpt_of, parts_of
from cw_snapshot.coordinator.protocol.messages import same_step as asked
from cw_snapshot.coordinator.records.jobs.rescues import free_orphaned_memory
from cw_snapshot.coordinator.recovery import same_step
from cw_snapshot.coordinator.recovery.rescue_holders import RescueHolders
from cw_snapshot.same_step.slot import VersionStamp
from cw_snapshot.snapshot.kernel import work_folder

KEY = bytes(32)
ENTRY_BYTES = 50_000


@pytest.fixture(autouse=True)
def memory(tmp_path, monkeypatch):
    (folder := tmp_path / "shm").mkdir(mode=0o755)
    monkeypatch.setattr(work_folder, "PARENT", folder)
    return folder


def node(tmp_path, name):
    (tmp_path / name).mkdir()
    return RescueFolder(tmp_path / name, "a", 1)


def tensors_file(entries):
    offsets = json.dumps([0, *accumulate(map(len, entries))][:-1]).encode()
    return b"".join(entries) + offsets + len(offsets).to_bytes(8, "little")


def donor(tmp_path, name, content):
    folder = node(tmp_path, name)
    with folder.writing("tensors-0", len(content), in_memory=True) as file:
        file.write(content)
    return "127.0.0.1", transfer.offer(folder, KEY)


def entries_of(mark, count=12):
    """Entries whose headers have another length on each donor."""
    return [mark + bytes([at]) * ENTRY_BYTES for at in range(count)]


def fetched(tmp_path, donors, **kept):
    spare = node(tmp_path, "spare")
    transfer.RescueFetch(spare, KEY).fetch({"tensors-0": donors}, kept)
    return (spare.path / "tensors-0").read_bytes(), rescue_costs(tmp_path / "spare", "a")


def test_each_donor_sends_a_share_of_the_entries_into_memory(tmp_path):
    marks = [b"x", b"yy", b"zzz"]
    donors = [donor(tmp_path, mark.decode(), tensors_file(entries_of(mark))) for mark in marks]
    copy, costs = fetched(tmp_path, donors)
    entries = [copy[a:b] for a, b in pairwise(transfer.entry_bounds(io.BytesIO(copy)))]
    assert entries == [entries_of(marks[at // 4])[at] for at in range(12)]
    assert len(copy) <= costs["network_bytes"] < 1.01 * len(copy)
    assert costs["disk_bytes"] < 100 and not costs["memory_was_short"]


@pytest.mark.parametrize("second", [tensors_file(entries_of(b"y", 11)), b"damaged"], ids=["fewer", "damaged"])
def test_files_with_other_entries_are_not_mixed(tmp_path, second):
    first = tensors_file(entries_of(b"x"))
    assert fetched(tmp_path, [donor(tmp_path, "x", first), donor(tmp_path, "y", second)])[0] == first


def test_a_donor_without_the_file_is_left_out(tmp_path):
    content = tensors_file(entries_of(b"x"))
    donors = [donor(tmp_path, name, content) for name in "xy"]
    (RescueFolder(tmp_path / "x", "a", 1).path / "tensors-0").resolve().unlink()
    assert fetched(tmp_path, donors)[0] == content


def test_a_slot_that_changes_while_it_is_sent_does_not_arrive(tmp_path, monkeypatch):
    stamps = iter([VersionStamp(0, 7, 1), None])
    monkeypatch.setattr(transfer, "read_stamp", lambda _: next(stamps))
    with pytest.raises(ConnectionError):
        fetched(tmp_path, [donor(tmp_path, "x", bytes(ENTRY_BYTES))])
    assert not RescueFolder(tmp_path / "spare", "a", 1).names()


@settings(derandomize=True, max_examples=300, deadline=None)
@given(
    st.binary(max_size=40), st.binary(max_size=9) | st.lists(st.integers(-1, 50) | st.floats() | st.none())
)
def test_bounds_lie_within_any_file(body, offsets):
    listed = offsets if isinstance(offsets, bytes) else json.dumps(offsets).encode()
    for content in (body + listed + len(listed).to_bytes(8, "little"), body + listed):
        bounds = transfer.entry_bounds(io.BytesIO(content))
        assert all(type(a) is int and 0 <= a < b <= len(content) for a, b in pairwise(bounds))


@pytest.mark.parametrize(("free", "restore_bytes"), [(1 << 20, 0), (1 << 30, 1 << 30)])
def test_a_rescue_goes_to_the_disk_if_memory_is_short(tmp_path, monkeypatch, free, restore_bytes):
    content = tensors_file(entries_of(b"x"))
    donors = [donor(tmp_path, "x", content)]
    monkeypatch.setattr(files.cgroups, "memory_of", lambda _: [SimpleNamespace(headroom=free)])
    copy, costs = fetched(tmp_path, donors, restore_bytes=restore_bytes)
    assert copy == content
    assert costs["memory_was_short"] and costs["disk_bytes"] >= len(content)


def test_a_rescues_memory_is_freed_whoever_deletes_its_folder(tmp_path, memory):
    for name in "xyz":
        donor(tmp_path, name, b"weights")
    drop_rescues(tmp_path / "x", "a")
    assert len(list(memory.rglob("tensors-0"))) == 2
    shutil.rmtree(tmp_path / "y")
    free_orphaned_memory()
    assert list(memory.rglob("tensors-0")) == [(tmp_path / "z/same-step/a/1/tensors-0").readlink()]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder away")
def test_a_link_into_another_users_folder_is_no_file_of_the_rescue(tmp_path):
    donor(tmp_path, "x", b"weights")
    folder = RescueFolder(tmp_path / "x", "a", 1)
    assert folder.names() == ["tensors-0"]
    os.chown((folder.path / "tensors-0").readlink().parent, 1234, 1234)
    assert folder.names() == []


def stored_plan(world, **changes):
    plan = {"start": 4, "why_start": "", "target": 9, "groups": [0] * world, "donors": [*range(1, world)]}
    return {"number": 1, "snapshot": "s", "newest_step": 9, "plan": {**plan, "sources": {}, **changes}}


def test_an_excerpt_says_the_same_of_its_ranks_however_large_the_job_is():
    large, small = (stored_plan(n, mirrored=True, tokens=[*range(n)]) for n in (10_000, 4))
    excerpt = json.loads(json.dumps(excerpt_of(large, [0, 3])))
    assert excerpt == excerpt_of(small, [0, 3])
    assert parts_of(excerpt, [0, 2, 3]) == parts_of(large, [-1, 0, 3, 10_000])
    assert [part["is_donor"] for part in excerpt["parts"].values()] == [False, True]


def test_only_what_the_dead_node_had_is_copied():
    holders, plan = RescueHolders(), stored_plan(20)["plan"]
    for rank in range(1, 20):
        holders.note_offered(f"n{rank}", ["tensors-0", f"journal-{rank}", f"mirror-{rank - 1}"])
    for rank in range(1, 20):
        assert (
            holders.sources(f"n{rank}", plan, [rank]) == holders.second_copies(f"n{rank}", [rank - 1]) == {}
        )
    wanted = holders.sources("spare", plan, [0]) | holders.second_copies("spare", [19])
    assert {name: len(set(nodes)) for name, nodes in wanted.items()} == {
        "tensors-0": 8,
        "mirror-0": 1,
        "journal-19": 1,
    }


class FakeNodes(same_step.SameStepRecovery):
    """Rank 0 has died. Each other rank has a node, which notes what it is asked."""

    def __init__(self, prints):
        super().__init__("a", None, [f"n{rank}" for rank in range(1, len(prints))])
        self.prints, self.asked = prints, []
        self.rescue([(name, 0) for name in self._awake], "s")

    def _ask(self, topic, questions, _limit):
        self.asked.append(questions)
        return {name: self._answer(topic, int(name[1:]), one) for name, one in questions.items()}

    def _answer(self, topic, rank, question):
        if topic == asked.SAVE:
            group = parts_of(question["kept"], [rank])[rank]["group"]
            return {"files": [f"journal-{rank}", f"mirror-{rank - 1}", f"tensors-{group}"], "damaged": []}
        own, mirrored = (
            {"rank": r, "stops": [], "fingerprints": [(9, self.prints[r])]} for r in (rank, rank - 1)
        )
        report = {"world": len(self.prints), "step": 9, "at_gate": False, "unusable": ""}
        report |= {"own": own, "mirrored": mirrored}
        if question["digests"]:
            _digest_fingerprints(report)
        return {"reports": [report], "problems": [], "kept": [], "excerpts": [], "versions": []}


def test_replicas_are_found_by_digests_and_few_nodes_get_the_whole_plan():
    recovery = FakeNodes([[random.Random(rank % 2).getrandbits(32)] * 5 for rank in range(40)])  # noqa: S311
    _rescue, save = recovery.asked
    assert recovery.target == 9
    assert sum("parts" not in one["kept"] for one in save.values()) == 3


def test_single_fingerprints_are_asked_for_if_a_group_has_no_donor():
    recovery = FakeNodes([[1, 2], [1, 3], [4, 2]])
    assert recovery._stored_plan["plan"]["sources"] == {"0": [1, 2]}


def test_steps_after_the_mirrors_version_are_computed_again_and_not_lost():
    recovery = same_step.SameStepRecovery("a", None, [])
    kept = stored_plan(2, mirrored=True) | {"newest_step": 12}
    recovery._steps._snapshot_step = 4
    recovery._note_outcome(kept, [{"first_skipped": 6}])
    report = recovery.report
    assert (report.step, report.steps_lost, report.skipped_steps, report.computed_steps) == (9, 0, 4, 4)


def test_a_proof_within_a_tolerance_is_reported_after_the_ranks_have_ended(tmp_path):
    folder = node(tmp_path, "n1")
    line = {"phase": "proven", "why": "", "first_skipped": 3, "tolerant": True}
    folder.path.mkdir(parents=True, exist_ok=True)
    (folder.path / "progress-0-1-0").write_text(json.dumps(line))
    answer = {}
    answers._add_tolerance(answer, [], list(folder.progress("*").values()))
    assert answer == {"tolerant": True}
