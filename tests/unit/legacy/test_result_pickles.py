"""What a released client reads of a result, and what we read. tests/release has the real releases."""

from __future__ import annotations

import io
from dataclasses import astuple
from typing import Any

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


def test_a_released_client_can_read_the_reports() -> None:
    take = TakeReport("job", retries=[{}], local=TreeTakeReport("job", processes=3))
    for sent, unknown in (
        (take, "retries"),
        (RestoreReport("job", "id", in_cluster=False), "start_findings"),
    ):
        data = result_pickles.dumps(sent)
        assert not hasattr(ReleasedClient(io.BytesIO(data)).load(), unknown)
        assert result_pickles.loads(data, 0) == sent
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
