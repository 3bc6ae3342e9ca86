"""Containers migrate only live, and a restart's note stays in the record as long as the job may be down."""

from unittest.mock import MagicMock, Mock, call

import pytest

from cw_snapshot.coordinator.operations.migration import evacuate
from cw_snapshot.coordinator.operations.migration.evacuate import EvacuationOptions
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.errors import CwError, ExitCode, UsageError


def error_with(code: str, exit_code: ExitCode = ExitCode.REFUSED) -> CwError:
    error = UsageError(what=code)
    vars(error).update(code=code, exit_code=exit_code)
    return error


@pytest.fixture
def parts(monkeypatch):
    parts = MagicMock()
    parts.job_to_migrate.return_value = ClusterJob("j", 0, ["a"], [], "", kind="containers"), True
    replaced = "job_to_migrate migrate require_no_other_job take open_repository ClusterExecutor"
    for name in replaced.split():
        monkeypatch.setattr(evacuate, name, getattr(parts, name))
    monkeypatch.setattr(evacuate.Membership, "of", lambda _: parts)
    return parts


def run(parts, **options):
    parts.request.configure_mock(sources=["a"], destinations=["b"], gpu=False)
    how = EvacuationOptions(**{"or_restart": False, "gpu": False, "drain": None} | options)
    return evacuate.evacuate(parts.request, how, parts, Mock())


@pytest.mark.parametrize(
    ("options", "last_steps"),
    [
        ({}, "migrate"),
        ({"if_idle": True, "drain": "hot"}, "require_no_other_job migrate drain"),
        ({"plan_only": True, "drain": "hot"}, "migrate"),
    ],
)
def test_a_source_is_drained_only_after_the_migration(parts, options, last_steps):
    run(parts, **options)
    steps = " ".join(name.rpartition(".")[2] for name, *_ in parts.method_calls)
    assert steps == f"require_store job_to_migrate check address {last_steps}"


@pytest.mark.parametrize(
    ("code", "options", "hints"),
    [
        ("refused", {}, 0),
        ("busy", {"or_restart": True}, 0),
        ("refused", {"or_restart": True}, 1),
        ("refused", {"or_restart": True, "gpu": True}, 2),
    ],
)
def test_a_refusal_says_why_containers_were_not_restarted(parts, code, options, hints):
    parts.migrate.side_effect = error_with(code)
    with pytest.raises(CwError) as raised:
        run(parts, **options)
    assert len(raised.value.evidence) == hints


def test_a_take_that_has_harmed_the_job_leaves_it_to_a_recovery(parts):
    parts.take.side_effect = error_with("harmed", ExitCode.HARMED)
    with pytest.raises(UsageError):
        evacuate._restart(Mock(), {"a": "b"}, parts, Mock())
    parts.check_holds.assert_called_once()
    assert parts.store.cluster.update.mock_calls == [call(parts.job(), leaving=["a"])]
