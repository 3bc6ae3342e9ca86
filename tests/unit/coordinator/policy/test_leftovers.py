"""What the policy does about a dead command's leftovers, and when."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.policy.healing import leftovers
from cw_snapshot.coordinator.protocol.wire.agent_pb2 import JobFacts, NodeFacts
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.errors import UsageError

JOB = ClusterJob("j", 0, ["a"], [], "")


@pytest.fixture
def jobs(monkeypatch):
    """The job's records, with the time and the state of its tree."""
    jobs = Mock(now=1000, tree=JobFacts.RUNNING, **{"is_changing.return_value": False})
    monkeypatch.setattr(leftovers.runtime, "monotonic", lambda: jobs.now)
    monkeypatch.setattr(leftovers, "tree_states", lambda *_: {0: JobFacts(state=jobs.tree)})
    return jobs


def test_an_undecided_migration_counts_once_its_command_is_gone(jobs):
    watch = leftovers.CommandLeftovers(jobs, Mock())
    jobs.open_migration.return_value.verdict = ""
    answers = []
    for now in (1014, 1015, 1029, 1030):
        jobs.now = now
        jobs.is_changing.return_value = now == 1015
        answers.append(watch.may_keep_paused(JOB))
    assert answers == [False, False, False, True]


def test_an_outcome_is_repeated_until_all_nodes_have_applied_it(jobs, monkeypatch):
    monkeypatch.setattr(leftovers, "repeat_outcome", Mock(side_effect=[False, True]))
    watch = leftovers.CommandLeftovers(jobs, Mock())
    for _ in range(3):
        jobs.now += 15
        assert not watch.may_keep_paused(JOB)
    assert leftovers.repeat_outcome.call_count == 2


@pytest.mark.parametrize("intent", [{"leaving": ["a"]}, {"stopping": True}, {}])
@pytest.mark.parametrize("tree", [JobFacts.RUNNING, JobFacts.ENDED])
def test_an_intent_is_cleared_a_minute_after_its_command_if_the_job_runs(jobs, intent, tree):
    watch = leftovers.CommandLeftovers(jobs, Mock())
    jobs.tree = tree
    for now in (1000, 1030, 1070, 1129, 1131):
        jobs.clear_intents.assert_not_called()
        jobs.now = now
        jobs.is_changing.return_value = now == 1030
        watch.clear_intents(replace(JOB, **intent))
    assert jobs.clear_intents.called == (bool(intent) and tree == JobFacts.RUNNING)


@pytest.mark.parametrize(
    ("answer", "tree_afterwards", "is_cleared"),
    [
        (NodeFacts(), JobFacts.RUNNING, True),
        (NodeFacts(), JobFacts.ENDED, False),
        (UsageError(what="no answer"), JobFacts.RUNNING, False),
    ],
)
def test_an_intent_stays_unless_the_job_runs_on_fenced_nodes(
    jobs, monkeypatch, caplog, answer, tree_afterwards, is_cleared
):
    def fence(*_):
        jobs.tree = tree_afterwards
        return {"a": answer}

    monkeypatch.setattr(leftovers, "describe_nodes", fence)
    watch = leftovers.CommandLeftovers(jobs, Mock())
    for now in (1000, 1061):
        jobs.now = now
        watch.clear_intents(replace(JOB, leaving=["a"]))
    _, may_clear = jobs.clear_intents.call_args.args
    with caplog.at_level("INFO", leftovers.__name__):
        assert may_clear() == is_cleared
    assert ("until a can be fenced" in caplog.text) == isinstance(answer, UsageError)
