"""A run whose pods we delete for a failed GPU ends as after a node's death."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.kubernetes.admission.runs import member_of
from cw_snapshot.coordinator.protocol.lifecycle.faults import RecoverOptions
from cw_snapshot.coordinator.protocol.lifecycle.notice import StopNotice
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import PodFault, PodRunRecord, RunGeneration
from cw_snapshot.coordinator.standby.unchanged import on_fault, run_notes
from cw_snapshot.coordinator.standby.unchanged.stop_signal import at_own_end, at_stop_signal
from tests.support.kubernetes.table_api import TableApi

FAULT = PodFault(since=100, judge="n1/7-1", failed_at=200, nodes=("n2",))
FAILED = RunGeneration(state="adopted", since=100, has_snapshot=True, fault=FAULT)
NOTICE = StopNotice(201, 500)


def test_the_deletion_begins_no_save_and_ends_no_generation() -> None:
    generation = at_own_end(at_stop_signal(FAILED, NOTICE, None, 201), 202, is_deleted=True)
    assert generation == FAILED
    assert generation.end(210).cause is OutcomeCause.NODE_FAILURE


@pytest.mark.parametrize("changes", [{"since": 150}, {"fault": replace(FAULT, nodes=())}])
def test_an_outdated_verdict_or_one_without_evidence_excuses_nothing(changes) -> None:
    generation = replace(FAILED, **changes)
    assert at_stop_signal(generation, NOTICE, None, 201).eviction_stage
    assert at_own_end(generation, 202, is_deleted=False).state == "ended"


class FailingRun:
    """A run of 40 pods, each on its own node. `n7` is freshly cordoned."""

    def __init__(self, folder, monkeypatch):
        self.now = 1000.0
        self.xids = {}
        self.lists = 0
        self.deleted = []
        self.settings = Settings(folder)
        self.documents = PodRunDocuments.of(self.settings)
        api = TableApi()
        job = api.job(40)
        pods = [api.pod(f"rank-{rank}", job, rank) for rank in range(40)]
        generation = replace(FAILED, fault=None)
        options = RecoverOptions(3, 600, failed_gpus=True)
        self.record = PodRunRecord(member_of(pods[0], api.get).run, generation=generation, recovery=options)
        self.change()

        def get(path, *more, **query):
            self.lists += path.endswith("/pods")
            return api.get(path, *more, **query)

        def sleep(seconds):
            self.now += seconds

        stand_ins = {
            "kubernetes_api": lambda _: SimpleNamespace(get=get),
            "cordoned_since": lambda *_: {"n7"},
            "find_gpu_faults": lambda *_: SimpleNamespace(evidence=self.xids, is_complete=True),
            "replace_pod": lambda _api, pod, _job: self.deleted.append(pod["metadata"]["name"]),
            **dict.fromkeys(("cluster_of", "cordon", "post_event"), Mock()),
        }
        for name, stand_in in stand_ins.items():
            monkeypatch.setattr(on_fault, name, stand_in)
        monkeypatch.setattr(runtime, "time", lambda: self.now)
        monkeypatch.setattr(runtime, "sleep", sleep)

    def change(self, **fields):
        record = replace(self.record, generation=replace(self.record.generation, **fields))
        self.documents.change("team", record.run.name, lambda _: record)

    def caller(self, rank):
        return Mock(
            settings=self.settings,
            job=self.record.job,
            node=f"n{rank}",
            place=f"n{rank}/1",
            container=Mock(namespace="team", pod=f"rank-{rank}"),
            request=Mock(run=self.record.run.name),
            stayed=None,
        )

    def fail(self, rank, *, is_on_trial=False):
        return on_fault.faulty_nodes(self.caller(rank), is_on_trial=is_on_trial)


@pytest.fixture
def run(tmp_path, monkeypatch):
    return FailingRun(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("xids", "is_on_trial", "starts_anew"),
    [({}, False, False), ({"n7": "Xid 79"}, False, True), ({}, True, True)],
)
def test_a_second_failure_stands_if_only_a_cordon_has_spoken_against_a_node(
    run, xids, is_on_trial, starts_anew
):
    run.xids = xids
    assert run.fail(7, is_on_trial=is_on_trial) == ("n7",)
    with run_notes.restoring(run.caller(0), ()):
        run.now += 10
    assert run_notes.note_failure_on_trial(run.caller(7), "snapshot") is starts_anew


@pytest.mark.parametrize(("xids", "deleted"), [({}, []), ({"n7": "Xid 79"}, ["rank-7"])])
def test_a_cordon_alone_starts_no_run_without_a_snapshot_from_the_top(run, xids, deleted):
    run.xids = xids
    run.change(has_snapshot=False)
    assert (bool(run.fail(7)), bool(run.fail(0)), run.deleted) == (bool(deleted), bool(deleted), deleted)


def test_only_the_judge_lists_and_deletes_pods(run):
    assert {run.fail(rank) for rank in range(40)} == {("n7",)}
    assert (run.lists, run.deleted) == (2, ["rank-7"])


def test_one_rank_takes_over_from_a_judge_that_has_died_after_its_verdict(run):
    run.change(fault=replace(FAULT, failed_at=run.now, nodes=("n7",), replacing_since=run.now))
    assert {run.fail(rank) for rank in range(40)} == {("n7",)}
    assert (run.lists, run.deleted) == (1, ["rank-7"])


def test_a_pod_on_the_faulty_node_is_replaced_before_it_exits(run):
    run.change(fault=replace(FAULT, failed_at=run.now, nodes=("n7",), replacing_since=run.now))
    assert (run.fail(7), run.lists, run.deleted) == (("n7",), 0, ["rank-7"])
