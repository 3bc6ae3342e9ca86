"""Connections between trees of a job are no connections to outside."""

from __future__ import annotations

from cw_snapshot.coordinator.operations.on_nodes.inner_connections import without_inner_connections
from cw_snapshot.snapshot.findings import Finding, Severity

A, B, STORE = "10.0.0.1:9100", "10.0.0.2:4000", "10.9.9.9:443"
A6, B6 = "fd00::1:9100", "fd00::2:4000"
OTHER = Finding("something", Severity.WARNING, "else").to_json()


def remaining(ends, former=None, ports=None):
    """Return the ends that still count as outside. Each tree has another finding, which must stay."""
    findings = {
        tree: [
            OTHER,
            *(Finding("tcp-outside", Severity.WARNING, "outside", ends=end).to_json() for end in own),
        ]
        for tree, own in ends.items()
    }
    kept = without_inner_connections(findings, former or {}, ports)
    assert all(own[0] == OTHER for own in kept.values())
    return {tree: [tuple(finding["ends"]) for finding in own[1:]] for tree, own in kept.items()}


def test_both_ends_are_in_the_job() -> None:
    assert remaining({"n1": [(A, B), (A6, B6)], "n2": [(B, A), (B6, A6)]}) == {"n1": [], "n2": []}


def test_the_other_end_is_a_stranger() -> None:
    ends = {"n1": [(A, STORE), (A, B)], "n2": [(B, STORE)]}
    assert remaining(ends) == ends


def test_who_dialled_an_address_of_an_earlier_allocation_still_sees_it() -> None:
    ends = {"n1": [(A, B)], "n2": [(B, "10.0.0.7:9100")]}
    assert remaining(ends) == ends
    assert remaining(ends, former={"10.0.0.7": "10.0.0.1"}) == {"n1": [], "n2": []}


def test_who_dialled_a_port_that_has_migrated_still_sees_it() -> None:
    ends = {"n1": [(A, STORE), (A, "10.0.0.7:4000")], "n2": [(B, A)]}
    assert remaining(ends, ports={"10.0.0.7:4000": "10.0.0.2"}) == {"n1": [(A, STORE)], "n2": []}
