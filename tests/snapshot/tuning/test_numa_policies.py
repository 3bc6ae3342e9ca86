"""Reading policies, and writing pages by them."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.kernel.vm_io import Piece
from cw_snapshot.snapshot.tuning import allocations, numa_policies
from cw_snapshot.snapshot.tuning.numa_policies import BIND, PREFER
from cw_snapshot.snapshot.tuning.records import Policy, Process, Range, Threads, Tuning
from cw_snapshot.snapshot.tuning.restore import RestoredTuning

NODES = allocations.nodes_of(os.getpid())


def ours() -> Policy | None:
    return numa_policies.of_first_mapping(threading.get_native_id())


@pytest.mark.parametrize(
    ("text", "policy"),
    [
        ("default", Policy()),
        ("prefer:1 anon=3", Policy(1, (1,))),
        ("prefer (many):0,2-3 heap", Policy(5, (0, 2, 3))),
        ("bind=static|balancing:1 file=/bind:7", Policy(2 | 1 << 15 | 1 << 13, (1,))),
        ("weighted interleave=relative:0-1", Policy(6, (0, 1))),
        ("unknown", None),
    ],
)
def test_lines(text: str, policy: Policy | None) -> None:
    assert numa_policies.parse(f"7f00 {text}\n") == (policy and (0x7F00, policy))


@settings(derandomize=True, deadline=None)
@given(st.sampled_from(["", "1 ", "1 bind:", "1 bind="]), st.text("019-,:|= a\n") | st.text())
def test_no_line_breaks_the_parser(head: str, tail: str) -> None:
    found = numa_policies.parse(head + tail)
    assert found is None or found[1].nodes == tuple(sorted(set(found[1].nodes)))


@pytest.mark.parametrize("policy", [Policy(4), Policy(BIND | 1 << 15, NODES), Policy(5, NODES[:1])])
def test_a_thread_follows_a_policy_for_a_while(policy: Policy) -> None:
    before = ours()
    with numa_policies.following(policy):
        assert ours() == policy
    assert ours() == before


def test_pages_are_written_under_the_policy_of_their_range_or_process() -> None:
    here, spread = allocations.describe(os.sched_getaffinity(0), NODES), Policy(3, NODES)
    process = Process(2, (Threads((2,), policy=Policy(BIND, NODES[:1])),), (Range(102, 104, spread),))
    tuning = RestoredTuning({"tuning": Tuning(here, (process,)).to_json()})
    written = {}

    def write(_: int, pieces: Sequence[Piece]) -> None:
        written.update({at: (bytes(data), ours()) for at, data in pieces})

    tuning.write(2, write, [(100, b"abcdef")])
    tuning.write(3, write, [(200, b"other")])
    near = Policy(PREFER, NODES[:1])
    assert written == {100: (b"ab", near), 102: (b"cd", spread), 104: (b"ef", near), 200: (b"other", ours())}
