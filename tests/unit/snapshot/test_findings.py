"""Findings as a person reads them."""

from __future__ import annotations

import json

from cw_snapshot.snapshot.findings import TCP_OUTSIDE, Finding, Severity, label, merge_similar


def _terminal(pid: int) -> Finding:
    return Finding("terminal", Severity.REFUSAL, "it is on a terminal", f"pid {pid}", "use setsid")


def test_what_64_ranks_have_in_common_is_said_once() -> None:
    device = Finding("device", Severity.REFUSAL, "a device is open", "pid 7 fd 3", "close it")
    told = merge_similar([*map(_terminal, range(1, 33)), device, *map(_terminal, range(33, 65))])
    assert [str(one) for one in told] == [
        "it is on a terminal [pid 1; pid 2; pid 3; and 61 more]; fix: use setsid",
        "a device is open [pid 7 fd 3]; fix: close it",
    ]


def test_a_few_are_all_named_and_none_twice() -> None:
    (told,) = merge_similar(map(_terminal, (1, 2, 2, 3, 4)))
    assert told.evidence == "pid 1; pid 2; pid 3; pid 4"
    without = Finding("memory", Severity.WARNING, "memory is short")
    assert merge_similar([without, without]) == [without]


def test_only_an_idle_connection_is_a_note_also_on_another_node() -> None:
    idle = Finding(TCP_OUTSIDE, Severity.WARNING, "it is reset", variant="idle")
    busy = Finding(TCP_OUTSIDE, Severity.WARNING, "a transfer is reset", fix="retry")
    for finding, expected in ((idle, "note"), (busy, "warning")):
        assert label(finding) == label(Finding.from_json(finding.to_json())) == expected


def test_the_typed_fields_cross_to_another_node_whatever_the_texts_say() -> None:
    ends = ("10.0.0.1:9100", "fd00::2:443")
    sent = Finding(TCP_OUTSIDE, Severity.WARNING, "it is reset", "pid 7", "a fix", variant="idle", ends=ends)
    received = Finding.from_json(json.loads(json.dumps(sent.to_json())))
    assert (received.ends, label(received)) == (ends, "note")


def test_a_stored_finding_without_the_typed_fields_keeps_its_label() -> None:
    stored = {"code": TCP_OUTSIDE, "severity": "warning", "what": "it is reset", "evidence": "pid 7"}
    findings = [Finding.from_json({**stored, "fix": fix}) for fix in ("", "retry")]
    assert [(label(finding), finding.ends) for finding in findings] == [("note", None), ("warning", None)]
