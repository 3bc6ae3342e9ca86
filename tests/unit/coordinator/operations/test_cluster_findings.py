"""Connections between trees of a job are no connections to outside."""

from __future__ import annotations

from typing import Any

from cw_snapshot.coordinator.operations.on_nodes.inner_connections import without_inner_connections
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.network.socket_peers import TcpConnection


def outside(local: tuple[str, int], remote: tuple[str, int]) -> dict[str, Any]:
    """As an older agent sends it, with the ends only in the evidence."""
    evidence = f"pid 7 (a -> b) fd 3 {TcpConnection(local, remote, 1)}"
    return Finding("tcp-outside", Severity.WARNING, "outside", evidence).to_json()


A, B, STORE = ("10.0.0.1", 9100), ("10.0.0.2", 4000), ("10.9.9.9", 443)
A6, B6 = ("fd00::1", 9100), ("fd00::2", 4000)


def test_both_ends_are_in_the_job() -> None:
    other = Finding("something", Severity.WARNING, "else").to_json()
    findings = {"n1": [outside(A, B), other, outside(A6, B6)], "n2": [outside(B, A), outside(B6, A6)]}
    assert without_inner_connections(findings, {}, {}) == {"n1": [other], "n2": []}


def test_the_other_end_is_a_stranger() -> None:
    findings = {"n1": [outside(A, STORE), outside(A, B)], "n2": [outside(B, STORE)]}
    assert without_inner_connections(findings, {}, {}) == findings


def test_who_dialled_an_address_of_an_earlier_allocation_still_sees_it() -> None:
    findings = {"n1": [outside(A, B)], "n2": [outside(B, ("10.0.0.7", A[1]))]}
    assert without_inner_connections(findings, {}, {}) == findings
    assert without_inner_connections(findings, {}, {"10.0.0.7": A[0]}) == {"n1": [], "n2": []}


def test_the_typed_ends_decide_and_match_an_older_agents_words() -> None:
    first, second = (Finding("tcp-outside", Severity.WARNING, "outside", text).to_json() for text in "ab")
    findings = {"new": [first, second], "old": [outside(B, A)]}
    ends = {"new": [("10.0.0.1:9100", "10.9.9.9:443"), ("10.0.0.1:9100", "10.0.0.7:4000")]}
    remaining = without_inner_connections(findings, ends, {}, {"10.0.0.7:4000": B[0]})
    assert remaining == {"new": [first], "old": []}
