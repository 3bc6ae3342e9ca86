"""The fleet's budgets of bandwidth and storage, and the estimate of observing mode."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.coordinator.kubernetes.runner.grants import TakeGranter, read_grants
from cw_snapshot.coordinator.policy.budgets import inventory, storage
from cw_snapshot.coordinator.policy.budgets.bandwidth import BandwidthBudget, TakeDemand, needed_bandwidth
from cw_snapshot.coordinator.policy.budgets.inventory import StorageInventory
from cw_snapshot.coordinator.policy.budgets.pilot import needs_of_observed
from cw_snapshot.coordinator.policy.config.parser import PolicyFileError, parse_policy
from cw_snapshot.coordinator.policy.fleet.expiry import delete_unpinned
from cw_snapshot.coordinator.policy.fleet.view import FleetJob, FleetView
from cw_snapshot.coordinator.policy.keeping import apply_retention
from cw_snapshot.coordinator.records.store.directory import DirectoryStore
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.slurm.runner.interruptions import InterruptionCounter
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.pins import pin
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionPolicy
from cw_snapshot.storage.format.commit import NodeManifest

GIB = 1 << 30
NOW = 1_700_000_000
HOUR = 3600
POLICIES = """
policies:
  - {name: a, selector: {scheduler: slurm}, unchanged_jobs: observe, schedule: {every: 1h},
     retention: {keep_last: 2}}
"""


def policy(text=""):
    return parse_policy(f"version: 1\n{text}{POLICIES}", Path("policy.yaml"))


def demand(job, owner="a", gpus=1, safe_at=0, size=100, node=None):
    return TakeDemand(job, owner, gpus, [node or job], safe_at, size, every=100)


def starts(budget, demands, seconds):
    """Return when each job's takes start, if every job always waits for its next."""
    times = {demand.job: [] for demand in demands}
    owners = len({demand.owner for demand in demands})
    for now in range(1, seconds):
        waiting = [replace(demand, safe_at=[0, *times[demand.job]][-1]) for demand in demands]
        for chosen in budget.choose(waiting, (), owners, 1000, now):
            times[chosen.job].append(now)
    return times


def test_only_a_file_with_a_bandwidth_gets_more_than_four_takes():
    assert policy().most_takes == 4
    assert policy("bandwidth: 10G/s").most_takes == 1000
    assert policy("bandwidth: 10G\nparallel: 4").most_takes == 4


@pytest.mark.parametrize(
    "line",
    ["bandwidth: 10", "storage_budget: 0", "keep_completed_for: 8d", "bandwidth: 1Gbit", "bandwidth: 10Gb/s"],
)
def test_a_budget_that_cannot_be_meant_is_refused(line):
    with pytest.raises(PolicyFileError):
        policy(line)


@given(
    st.lists(
        st.tuples(st.sampled_from("abcd"), st.integers(1, 64), st.integers(1, 500)), min_size=1, max_size=12
    )
)
def test_the_average_stays_within_the_budget_and_each_owner_gets_a_part(jobs):
    demands = [demand(str(number), owner, gpus, size=size) for number, (owner, gpus, size) in enumerate(jobs)]
    times = starts(BandwidthBudget(10), demands, 600)
    sizes = {
        owner: sum(d.last_bytes * len(times[d.job]) for d in demands if d.owner == owner)
        for owner, *_ in jobs
    }
    # Besides the rate: the burst, and one take of each owner and of the fleet that is not paid for yet.
    assert sum(sizes.values()) <= 10 * (600 + 60) + 500 * (len(sizes) + 1)
    assert min(sizes.values()) >= 0.4 * 600 * min(1, 10 / 2 / len(sizes))


def test_a_take_that_spends_hours_of_the_budget_holds_up_only_its_owner():
    times = starts(BandwidthBudget(10), [demand("huge", gpus=16_384, size=10**6), demand("small", "b")], 600)
    assert len(times["huge"]) == 1
    assert len(times["small"]) == 15


def test_the_most_gpu_hours_at_risk_go_first_and_an_owner_has_one_take_on_a_node():
    waiting = [demand("old", safe_at=-500), demand("large", gpus=8), demand("beside", gpus=64, node="n1")]
    waiting.append(demand("other's", "b", node="n1"))
    chosen = BandwidthBudget(GIB).choose(waiting, [demand("running", node="n1")], 2, 10, 100)
    assert [one.job for one in chosen] == ["large", "other's", "old"]


def test_no_take_starts_until_the_saves_are_paid_for():
    budget = BandwidthBudget(10)
    budget.note_saves([demand("saved", size=300)], 0)
    budget.note_saves([], 0)
    assert starts(budget, [demand("a")], 40)["a"][0] == 30


def test_the_guess_for_a_first_save_holds_nothing_back_after_its_end():
    budget = BandwidthBudget(10)
    budget.note_saves([demand("saved", size=None)], -5)
    assert budget.choose([demand("a")], [], 1, 1, -1) == []
    budget.note_saves([], 0)
    times = starts(budget, [demand("a")], 100)["a"]
    assert times[0] <= 1 and len(times) >= 10


@pytest.mark.parametrize("stored", [50, None])
def test_an_owner_gets_its_part_back_if_its_first_take_was_smaller_than_the_guess(stored):
    budget = BandwidthBudget(10)
    waiting = [demand("huge", "b", size=10**15), demand("a", size=None)]
    assert len(budget.choose(waiting, [], 2, 2, -5)) == 2
    budget.end_take("a", stored, 0)
    assert starts(budget, [demand("a")], 40)["a"][0] in (15, 16)


def test_the_leader_corrects_the_guess_when_a_pod_has_its_first_snapshot(tmp_path):
    store = DirectoryStore(tmp_path)
    takes = SimpleNamespace(job="a", is_waiting=True)
    facts = SimpleNamespace(records=[], takes=[takes])
    granter = TakeGranter(store, 10)
    granter.grant(facts, [demand("a", size=None)], NOW)
    takes.is_waiting = False
    granter.grant(facts, [demand("a", safe_at=NOW)], NOW + 30)
    takes.is_waiting = True
    granter.grant(facts, [demand("a", safe_at=NOW)], NOW + 60)
    assert read_grants(store, NOW + 60) == {"a"}


def test_a_preempted_job_counts_as_interrupted_though_it_has_failed_between_two_looks(monkeypatch):
    monkeypatch.setattr(slurm_queue, "rows", lambda *_: [["1", "FAILED", "1000"], ["2", "FAILED", "N/A"]])
    counter = InterruptionCounter()
    counter.note(SimpleNamespace(number=n, attempt=0, gpus=1, started=0, preempted=0) for n in (1, 2))
    counter.note([])
    assert len(counter.interrupted) == 1


def test_the_need_goes_by_the_last_takes():
    assert needed_bandwidth([demand("a", size=1000), demand("b", size=500), demand("new", size=None)]) == 15


def test_pods_get_the_leaders_grants_until_those_are_stale(tmp_path):
    store = DirectoryStore(tmp_path)
    assert read_grants(store, NOW) is None
    demands = [demand("a", gpus=8, size=1000), demand("b", size=1000), demand("idle", gpus=64)]
    takes = [SimpleNamespace(job=one.job, is_waiting=one.job != "idle") for one in demands]
    facts = SimpleNamespace(records=[], takes=takes)
    granter = TakeGranter(store, 10)
    granter.grant(facts, demands, NOW)
    assert read_grants(store, NOW) == {"a"}
    takes[0].is_waiting = False
    granter.grant(facts, demands, NOW + 60)
    assert read_grants(store, NOW + 60) == {"b"}
    assert read_grants(store, NOW + 600) is None


class Bucket:
    """A repository whose snapshots have 100 bytes each. Its size is estimated from their commits."""

    def __init__(self, folder):
        self.repository = Repository.init(open_backend(folder))
        self.inventory = StorageInventory(self.repository, print)
        self.released = []

    def take(self, job, hours_ago, owner="uid:1", by_policy=True, is_unchanged=True):
        summary = {"owner": owner, "take": {"pages": {"stored_bytes": 100}}}
        if by_policy is not None:
            summary["by_policy"] = by_policy
        if is_unchanged:
            summary["record_copy"] = {}
        at = datetime.fromtimestamp(NOW - hours_ago * HOUR, UTC)
        nodes = [NodeManifest("n1", "0" * 64, 1)]
        return self.repository.commit(job=job, incarnation=0, nodes=nodes, summary=summary, now=at).ref

    def enforce(self, budget, ended=(), now=NOW):
        ended_at = dict.fromkeys(ended, NOW - HOUR)
        use = self.inventory.enforce(budget, timedelta(hours=2), lambda: ended_at, self.released, now)
        self.released = use.released
        return use

    def left(self):
        return set(self.repository.list_snapshots())


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    monkeypatch.setattr(inventory, "_MOST_LISTED_PACKS", 0)
    return Bucket(tmp_path)


def test_ended_jobs_go_first_then_older_snapshots_and_then_takes_are_refused(bucket):
    older, newest = bucket.take("runs", 9), bucket.take("runs", 8)
    others = bucket.take("ended", 5, owner="uid:2")
    pinned = bucket.take("ended", 4)
    pin(bucket.repository, pinned)
    manual = bucket.take("ended", 3, by_policy=False)
    ended = bucket.take("ended", 2)
    kept = {newest, manual, pinned, others}

    assert not bucket.enforce(1000, [("uid:1", "ended")]).refused
    assert bucket.left() == kept | {older, ended}
    for _ in range(2):  # what waits for its prune is not deleted for again
        use = bucket.enforce(700, [("uid:1", "ended")])
        assert (use.stored, use.refused, bucket.left()) == (600, [], kept | {older})

    use = bucket.enforce(650, [("uid:1", "ended")])
    assert (use.refused, use.owners) == (["uid:1"], {"uid:1": 400, "uid:2": 100})
    assert bucket.enforce(1, [("uid:1", "ended")]).refused == ["uid:1", "uid:2"]
    assert bucket.left() == kept
    use = bucket.enforce(650, now=NOW + 5 * HOUR)
    assert (use.stored, use.refused) == (400, [])


def test_a_snapshot_stays_until_a_newer_one_has_settled_and_in_doubt_of_their_order(bucket):
    refs = {bucket.take("just-taken", 1), bucket.take("just-taken", 0.01)}
    refs |= {bucket.take("clock", 2), bucket.take("clock", 3)}
    bucket.enforce(1)
    assert bucket.left() == refs


def test_the_snapshot_stays_to_which_a_running_job_has_gone_back(bucket):
    first, _, last = (bucket.take("job", hours_ago) for hours_ago in (9, 8, 7))
    bucket.inventory.enforce(1, timedelta(hours=2), dict, [], NOW, lambda _: first.snapshot)
    assert bucket.left() == {first, last}


def test_a_small_repository_is_measured_by_its_packs(tmp_path):
    bucket = Bucket(tmp_path)
    bucket.repository.backend.put("packs/ab/left-by-a-failed-take", bytes(1234))
    assert bucket.enforce(GIB).stored == 1234


DELETERS = {
    "retention": lambda bucket: apply_retention(bucket.repository, "job", RetentionPolicy(last=1)),
    "expiry": lambda bucket: list(delete_unpinned(bucket.repository, "job", "uid:1", 0, NOW)),
    "budget": lambda bucket: bucket.enforce(1, [("uid:1", "job")]),
}


@pytest.mark.parametrize("deleter", DELETERS)
def test_a_policy_deletes_no_snapshot_that_a_person_may_have_taken(bucket, deleter):
    of_older_release = bucket.take("job", 6, by_policy=None)
    manual = bucket.take("job", 5, by_policy=False)
    bucket.take("job", 4)
    newest_regular = bucket.take("job", 3)
    newest = bucket.take("job", 2, by_policy=False)
    DELETERS[deleter](bucket)
    by_rule = {newest_regular} if deleter == "retention" else set()
    assert bucket.left() == {of_older_release, manual, newest} | by_rule


def test_the_budget_leaves_the_jobs_of_run_to_their_retention(bucket):
    refs = {bucket.take("job", hours_ago, is_unchanged=False) for hours_ago in (3, 2)}
    bucket.enforce(1)
    assert bucket.left() == refs


@pytest.mark.parametrize(("stored", "refused"), [(90, ""), (91, "a"), (94, "ab"), (97, "abc")])
def test_more_owners_are_refused_as_the_repository_fills(stored, refused):
    assert storage.owners_to_refuse({"a": 50, "b": 30, "c": 20}, stored, 100) == list(refused)


def test_observed_jobs_share_their_nodes_memory_by_their_gpus():
    jobs = [FleetJob("1", "ada", "n[1-2]", 12, "observed"), FleetJob("2", "bob", "n2", 2, "no-requeue")]
    needs = needs_of_observed(FleetView(jobs), {"n1": 600 * GIB, "n2": 400 * GIB}, policy())
    assert (needs.memory, needs.bandwidth) == (900 * GIB, GIB // 4)
    # Two snapshots, and four hours of deleted ones.
    assert (needs.storage, needs.grace_seconds) == (6 * 900 * GIB, 610)


def test_an_overdue_job_of_a_refused_owner_says_so_and_many_reasons_form_few_groups():
    jobs = [FleetJob(str(n), "ada", "n1", n, "takes-fail", evidence=f"job {n}") for n in range(5000)]
    jobs += [FleetJob(owner, owner, "n1", 1, "overdue", owner=owner) for owner in "ab"]
    groups = FleetView(jobs).with_refusals({"a"}).by_reason
    assert [(group[0].code, len(group)) for group in groups] == [
        ("takes-fail", 5000),
        ("over-budget", 1),
        ("overdue", 1),
    ]
