"""What the policy makes of the answers of sensors, schedulers and records. The job runs on a and b."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.policy.config.model import MigrateConfig
from cw_snapshot.coordinator.policy.healing import health_checker
from cw_snapshot.coordinator.policy.healing.health_checker import HealthChecker
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.schedulers.scheduler import NoSparesError
from cw_snapshot.errors import CwError, UsageError
from tests.support.coordinator.scripted_agents import preparing
from tests.support.coordinator.ward import nic_reading

JOB = ClusterJob("j", 0, ["a", "b"], [], "2026-05", should_run=False)
SENSORS = MigrateConfig(on=["nic", "gpu"])
AWAY = UsageError(what="it is away")


@pytest.fixture
def agents():
    return {node: preparing(Mock(node=node, **{"ask.return_value": {"problems": []}})) for node in "abcd"}


@pytest.fixture
def checker(tmp_path, monkeypatch, agents):
    def connect(nodes):
        return MagicMock(__enter__=lambda _: {node: agents[node] for node in nodes})

    monkeypatch.setattr(HealthChecker, "_cluster", lambda _: Mock(nodes=agents, connect=connect))
    monkeypatch.setattr(HealthChecker, "_own_cluster", HealthChecker._cluster)
    return HealthChecker(Settings(state_dir=tmp_path), {})


@pytest.fixture
def scheduler(monkeypatch):
    monkeypatch.setattr(health_checker, "scheduler_of", Mock())
    return health_checker.scheduler_of.return_value


def test_without_a_cluster_file(tmp_path):
    with pytest.raises(CwError, match="cluster"):
        HealthChecker(Settings(state_dir=tmp_path), {}).nodes()


@pytest.mark.parametrize(
    "other", [{}, {"job": "k"}, {"kind": "restore"}, {"snapshot": None}, {"begun": "2026-04"}]
)
def test_a_take_on_another_machine_counts_as_a_snapshot(checker, monkeypatch, other):
    assert not checker.has_snapshot(JOB)
    assert checker.has_snapshot(replace(JOB, restored_from="s"))
    take = {"job": "j", "kind": "take", "snapshot": "s", "begun": "2026-06"} | other
    monkeypatch.setattr(health_checker.SharedOperations, "of", lambda _: Mock(all=lambda: {"op": take}))
    assert checker.has_snapshot(JOB) is (not other)


def test_a_job_that_a_migration_has_killed_should_run(checker, tmp_path):
    ClusterJobStore(tmp_path).save(JOB)
    checker.mark_unfinished(JOB)
    assert checker.find_job("j") == replace(JOB, leaving=["a"], should_run=True)


@pytest.mark.parametrize(("with_gpus", "unknown", "without_nvml"), [("a", "c", "b"), ("d", "", "bc")])
def test_only_a_gpu_job_needs_spares_with_nvml(checker, agents, with_gpus, unknown, without_nvml):
    agents[with_gpus].ask.return_value = {"problems": [], "gpus": [{"index": 0, "slowdown": 90}]}
    for node in "bc":
        agents[node].ask.return_value = {"problems": ["no NVML"]}
    report = checker.check_health(JOB, list("adbc"), SENSORS)
    assert (report.unknown, report.without_nvml) == (set(unknown), set(without_nvml))
    assert report.problems == ["b: no NVML", "c: no NVML"]


def test_spares_are_judged_more_strictly_and_keep_no_listener(checker, agents):
    agents["b"].ask.side_effect = AWAY
    for node in "ac":
        agents[node].ask.return_value = {"problems": [], "nics": [nic_reading("eth0", down_for=1)]}
    report = checker.check_health(JOB, list("abc"), SENSORS)
    assert ([issue.node for issue in report.issues], report.unknown) == (["c"], {"b"})
    assert [agents[node].ask.call_args.args[1]["stay"] for node in "ac"] == [310, 0]


def test_spares_are_read_five_times_in_a_window(checker, agents, monkeypatch):
    counts = []
    for now, named in [(1000, ["c"]), (1119, []), (1121, [])]:
        monkeypatch.setattr(runtime, "monotonic", lambda now=now: now)
        checker.read_spares(named, SENSORS)
        counts.append([agents[node].ask.call_count for node in "cd"])
    assert counts == [[1, 0], [1, 1], [2, 1]]


def test_drains(checker, scheduler):
    states = {"a": (True, False), "b": (True, True), "c": (False, True), "d": (False, False)}
    scheduler.states.return_value = {
        node: SimpleNamespace(draining=draining, off=off, reason="")
        for node, (draining, off) in states.items()
    }
    rules = MigrateConfig(on=["drain"])
    assert [issue.node for issue in checker.check_health(JOB, JOB.nodes, rules).issues] == ["a"]
    assert not checker.check_health(JOB, JOB.nodes, SENSORS).issues
    assert checker.choose_spares(JOB, 2, list("abcd"), named=True)[0] == ["d"]
    scheduler.states.side_effect = AWAY
    report = checker.check_health(JOB, JOB.nodes, rules)
    assert (report.failed, report.problems) == (True, [AWAY.message])


def test_the_scheduler_is_asked_for_ever_fewer_spares(checker, scheduler):
    refusal = NoSparesError(job="j", count=1, found=0)
    scheduler.spares.side_effect = [refusal, ["d"], refusal]
    assert checker.choose_spares(JOB, 3, ["c", "d"], named=False) == (["d"], {})
    assert [(call.args[0], call.kwargs["plan_only"]) for call in scheduler.spares.mock_calls] == [
        (2, True),
        (1, True),
    ]
    with pytest.raises(NoSparesError):
        checker.choose_spares(JOB, 1, ["c"], named=False)


def test_the_search_for_stragglers_begins_anew_on_other_nodes(checker, monkeypatch):
    monkeypatch.setattr(health_checker, "StragglerMonitor", Mock())
    moved = replace(JOB, nodes=["a", "c"])
    for job in (JOB, JOB, moved):
        checker.straggler(job)
    assert [call.args[0] for call in health_checker.StragglerMonitor.call_args_list] == [JOB, moved]


@pytest.mark.parametrize(("transports", "questions"), [([], 2), (["tcp"], 1), (["tcp", "rdma"], 2)])
def test_a_job_without_rdma_is_asked_for_its_rails_once(checker, agents, monkeypatch, transports, questions):
    monkeypatch.setattr(health_checker.nic_usage, "uses", lambda _, process: [process])
    agents["a"].links.return_value = [SimpleNamespace(transport=name, lanes=1) for name in transports]
    for _ in range(2):
        assert [use.transport for use in checker.rails(JOB, silent=["b"])] == transports[1:]
    assert [agents[node].links.call_count for node in "ab"] == [questions, 0]


def test_only_the_jobs_own_containers_count(checker, monkeypatch):
    job = replace(JOB, owner="us")
    standbys = [
        Mock(target=Mock(owner=owner), trees=trees) for owner, trees in [("us", 2), ("us", 3), ("they", 2)]
    ]
    monkeypatch.setattr(health_checker, "waiting_standbys", lambda *_: standbys)
    assert checker.waiting_standbys(job) == standbys[:1]
    kinds = [{}, {"trees": 2}, {"owner": "they"}, {"state": "ended"}]
    trees = [
        {"tree": tree, "incarnation": 0, "state": "running", "owner": "us"} | kind
        for tree, kind in enumerate(kinds)
    ]
    monkeypatch.setattr(health_checker, "ask_each", lambda *_, **__: {"a": {"trees": trees}, "b": AWAY})
    assert checker.trees_without_stay(job) == [0]
