"""What a released client reads of a result, and what we read. tests/release has the real releases."""

from __future__ import annotations

import io
from dataclasses import astuple, fields
from typing import Any

import pytest

from cw_snapshot.coordinator.node.phases.take_report import TreeTakeReport
from cw_snapshot.coordinator.operations.reports import RestoreReport, TakeReport
from cw_snapshot.errors import ExitCode, LimitError
from cw_snapshot.legacy import result_pickles
from cw_snapshot.legacy.pickles import ReleasedUnpickler
from cw_snapshot.snapshot.findings import Finding, Severity


class ReleasedClient(ReleasedUnpickler):
    def find_class(self, module: str, name: str) -> Any:
        unmoved = ("coordinator.lead.reports", "coordinator.protocol.wire.remote_errors", "snapshot.findings")
        ours = module.removeprefix("cw_snapshot.")
        assert ours == module or ours in unmoved or name in ("_bare", "ExitCode"), name
        return super().find_class(module, name)


def test_a_released_client_can_read_any_error() -> None:
    sent = LimitError("things", "1", "2", "wait.")
    data = result_pickles.dumps(sent)
    error = ReleasedClient(io.BytesIO(data)).load()
    assert (error._code, error.exit_code, str(error)) == ("limit", ExitCode.REFUSED, str(sent))
    assert type(result_pickles.loads(data, ExitCode.REFUSED)) is LimitError


def fields_in(report: Any) -> set[str]:
    return {field.name for field in fields(report) if hasattr(report, field.name)}


@pytest.mark.parametrize(
    ("sent", "at_97428dd", "added_until_a357bd17"),
    [
        (
            TakeReport("job", retries=[{}], gpu_kinds=["kind"], local=TreeTakeReport("job")),
            "job snapshot nodes pause_seconds paused_at node_times node_facts phase_ends phase_durations "
            "durable_seconds recoverable_seconds stopped_job notes local",
            "retries",
        ),
        (
            RestoreReport("job", "id", in_cluster=False, later_entries=["/data/step-9"]),
            "job snapshot in_cluster incarnation trees node_facts phase_ends phase_durations notes",
            "start_findings",
        ),
    ],
    ids=["take", "restore"],
)
def test_each_release_gets_exactly_its_fields(sent: Any, at_97428dd: str, added_until_a357bd17: str) -> None:
    """These lists never change. result_pickles.py says what a new field needs."""
    data = result_pickles.dumps(sent)
    stream = io.BytesIO(data)
    assert fields_in(ReleasedClient(stream).load()) == set(at_97428dd.split())
    assert fields_in(ReleasedUnpickler(stream).load()) == {*at_97428dd.split(), added_until_a357bd17}
    assert result_pickles.loads(data, 0) == sent


def test_the_second_pickle_has_a_tree_as_a357bd17_knows_it() -> None:
    released = (
        "job snapshot pause_seconds times predicted preflight_seconds collapsing findings processes "
        "without_shadow extra_memory_bytes criu stats store_seconds durable_seconds stopped_job communicators"
    )
    stream = io.BytesIO(result_pickles.dumps(TakeReport("job", local=TreeTakeReport("job"))))
    ReleasedClient(stream).load()
    assert fields_in(ReleasedUnpickler(stream).load().local) == set(released.split())


def test_the_oldest_client_gets_the_document_of_a_tree() -> None:
    take = TakeReport("job", local=TreeTakeReport("job", processes=3))
    assert ReleasedClient(io.BytesIO(result_pickles.dumps(take))).load().local.to_json()["processes"] == 3


def test_findings_of_a_released_agent_get_the_newer_fields(monkeypatch) -> None:
    sent = TakeReport(
        "job", local=TreeTakeReport("job", findings=[Finding("a", Severity.WARNING, "b", pid=7)])
    )
    with monkeypatch.context() as older:
        older.setattr(Finding, "__getstate__", lambda finding: list(astuple(finding)[:5]))
        data = result_pickles.dumps(sent)
    (finding,) = result_pickles.loads(data, 0).findings
    assert (finding.at("n1").evidence, finding.pid) == ("n1", 0)
