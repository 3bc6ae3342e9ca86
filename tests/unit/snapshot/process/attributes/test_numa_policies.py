"""Reading policies, and writing pages by them."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot._system.destinations import Destination, spans_of
from cw_snapshot.snapshot.kernel.vm_io import Piece
from cw_snapshot.snapshot.process.attributes import allocations, numa_policies
from cw_snapshot.snapshot.process.attributes.numa_policies import BIND, PREFER
from cw_snapshot.snapshot.process.attributes.records import (
    NumaPolicy,
    PolicyRange,
    ProcessTuning,
    ThreadTuning,
    Tuning,
)
from cw_snapshot.snapshot.process.attributes.restore import RestoredTuning

NODES = allocations.nodes_of(os.getpid())


def ours() -> NumaPolicy | None:
    return numa_policies.of_first_mapping(threading.get_native_id())


@pytest.mark.parametrize(
    ("text", "policy"),
    [
        ("default", NumaPolicy()),
        ("prefer:1 anon=3", NumaPolicy(1, (1,))),
        ("prefer (many):0,2-3 heap", NumaPolicy(5, (0, 2, 3))),
        ("bind=static|balancing:1 file=/bind:7", NumaPolicy(2 | 1 << 15 | 1 << 13, (1,))),
        ("weighted interleave=relative:0-1", NumaPolicy(6, (0, 1))),
        ("unknown", None),
    ],
)
def test_lines(text: str, policy: NumaPolicy | None) -> None:
    assert numa_policies.parse(f"7f00 {text}\n") == (policy and (0x7F00, policy))


@settings(derandomize=True, deadline=None)
@given(st.sampled_from(["", "1 ", "1 bind:", "1 bind="]), st.text("019-,:|= a\n") | st.text())
def test_no_line_breaks_the_parser(head: str, tail: str) -> None:
    found = numa_policies.parse(head + tail)
    assert found is None or found[1].nodes == tuple(sorted(set(found[1].nodes)))


@pytest.mark.parametrize(
    "policy", [NumaPolicy(4), NumaPolicy(BIND | 1 << 15, NODES), NumaPolicy(5, NODES[:1])]
)
def test_a_thread_follows_a_policy_for_a_while(policy: NumaPolicy) -> None:
    before = ours()
    with numa_policies.thread_policy(policy):
        assert ours() == policy
    assert ours() == before


def test_pages_are_written_under_the_policy_of_their_range_or_process() -> None:
    here, spread = allocations.describe(os.sched_getaffinity(0), NODES), NumaPolicy(3, NODES)
    process = ProcessTuning(
        2, (ThreadTuning((2,), policy=NumaPolicy(BIND, NODES[:1])),), (PolicyRange(102, 104, spread),)
    )
    tuning = RestoredTuning({"tuning": Tuning(here, (process,)).to_json()})
    written = {}

    def write(_: int, pieces: Sequence[Piece]) -> None:
        written.update({at: (bytes(data), ours()) for at, data in pieces})

    tuning.write(2, write, [(100, b"abcdef")])
    tuning.write(3, write, [(200, b"other")])
    near = NumaPolicy(PREFER, NODES[:1])
    assert written == {100: (b"ab", near), 102: (b"cd", spread), 104: (b"ef", near), 200: (b"other", ours())}


def test_a_restore_gets_one_destination_for_each_policy() -> None:
    here, spread = allocations.describe(os.sched_getaffinity(0), NODES), NumaPolicy(3, NODES)
    process = ProcessTuning(
        2, (ThreadTuning((2,), policy=NumaPolicy(BIND, NODES[:1])),), (PolicyRange(102, 104, spread),)
    )
    tuning = RestoredTuning({"tuning": Tuning(here, (process,)).to_json()})
    memory = Destination(spans_of(100, 6, 100), pid=77)
    assert tuning.place(3, memory) == [memory]
    assert [(one.pid, one.spans.tolist(), one.policy) for one in tuning.place(2, memory)] == [
        (77, [[102, 2, 102]], (3, *numa_policies.mask(spread))),
        (77, [[100, 2, 100], [104, 2, 104]], (PREFER, *numa_policies.mask(NumaPolicy(PREFER, NODES[:1])))),
    ]
