"""Which findings of a running job's checks are shown."""

from __future__ import annotations

from dataclasses import replace
from functools import reduce
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.findings import Finding, Severity, refusal
from cw_snapshot.snapshot.network import mptcp
from cw_snapshot.snapshot.preflight.running import MOST_FINDINGS, CheckHistory, after_check, not_checked

GRAPH = refusal("nccl-feature", "a graph", "pid 1", "turn it off")


def after(*checks: list[Finding]) -> CheckHistory:
    return reduce(after_check, checks, CheckHistory())


@settings(derandomize=True)
@given(st.lists(st.booleans(), max_size=12))
def test_two_checks_in_a_row_decide(seen: list[bool]) -> None:
    pairs = [now for before, now in zip([False, *seen], seen, strict=False) if before == now]
    history = after(*([GRAPH] * found for found in seen))
    assert history.shown == ((GRAPH,) if pairs and pairs[-1] else ())
    assert history.is_settled == (bool(history.shown) == (bool(seen) and seen[-1]))


def test_pids_and_sizes_may_change() -> None:
    checks = [[refusal("file", f"{n} bytes are too many", f"pid {n}", f"allow {n}")] for n in (7, 80, 900)]
    assert after(*checks).shown == tuple(checks[1])


def test_two_causes_with_one_code_do_not_confirm_each_other() -> None:
    assert after([GRAPH], [replace(GRAPH, variant="another feature")]).shown == ()


def test_both_obstacles_of_multipath_tcp_are_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mptcp, "_obstacle", lambda _pid, fd: ("connection", "ipv6-only")[fd])
    sockets = [SimpleNamespace(fd=fd, target=f"socket:[{fd}]") for fd in range(2)]
    findings = list(mptcp.findings("pid 1", 1, sockets))
    assert len(after(findings, findings).shown) == 2


def test_the_words_decide_nothing() -> None:
    reworded = refusal(GRAPH.code, "other words", "pid 1", "another switch")
    assert after([GRAPH], [reworded]).shown == (reworded,)


def test_only_warnings_about_the_running_job_are_shown() -> None:
    found = [Finding(code, Severity.WARNING, code) for code in ("gpu-untested", "rdma-tcp", "tcp-outside")]
    found += [Finding("rdma-fallback", Severity.OK, "fine"), GRAPH]
    assert [one.code for one in after(found, found).shown] == [GRAPH.code, "rdma-tcp"]


def test_a_failed_check_withdraws_nothing_and_is_told_if_it_lasts() -> None:
    failed = [not_checked("no answer")]
    assert after([GRAPH], [GRAPH], failed).shown == (GRAPH,)
    assert after([GRAPH], [GRAPH], failed, failed, failed).shown == (GRAPH, *failed)
    assert after(failed, failed, [], []) == CheckHistory()


def test_a_job_cannot_make_its_findings_large() -> None:
    found = [refusal("x", "w" * n, "e" * 10**5, "f" * 10**5, variant=str(n)) for n in range(1, 100)]
    shown = after(found, found[::-1]).shown
    assert len(shown) == MOST_FINDINGS
    assert max(len(str(one)) for one in shown) < 4000
