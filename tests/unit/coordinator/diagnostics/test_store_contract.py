"""`doctor` finds each way in which a store breaks the contract."""

from __future__ import annotations

from collections.abc import Callable
from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.diagnostics.store_contract import contract_findings
from cw_snapshot.snapshot.findings import Severity
from cw_snapshot.storage.errors import StoreError, StoreNotPermittedError
from tests.support.storage.doubles import MemoryBackend

DENIED = Mock(side_effect=StoreNotPermittedError(store="s", what="no"))


@pytest.mark.parametrize(
    ("method", "fault", "severity", "words"),
    [
        ("put_if_absent", lambda *_: True, Severity.WARNING, "ignores conditional writes"),
        ("put_if_absent", lambda *_: False, Severity.REFUSAL, "refuses to create"),
        ("put_if_absent", DENIED, Severity.WARNING, "did not finish"),
        ("get_range", lambda *_: b"first", Severity.REFUSAL, "what was written last"),
        ("list", lambda _: [], Severity.REFUSAL, "does not list"),
        ("delete", lambda _: None, Severity.REFUSAL, "still shows"),
        ("delete", Mock(side_effect=StoreError(store="s", what="404")), Severity.REFUSAL, "404"),
        ("delete", DENIED, Severity.OK, "may not delete"),
    ],
)
def test_a_fault(method: str, fault: Callable[..., object], severity: Severity, words: str) -> None:
    backend = MemoryBackend()
    setattr(backend, method, fault)
    (finding,) = contract_findings(backend)
    assert finding.severity is severity
    assert words in str(finding)
