"""The states of a take that keeps the communicators, over our stand-in for NCCL."""

from __future__ import annotations

import select
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.gpu.nccl.control import validate_status
from tests.nccl_ckpt_c.conftest import LONG_MS, Rank, Start, each, join, step, until, up

ARM = f"arm {LONG_MS} keep=7 comms=1"
WAY_DOWN = ((ARM, "armed"), ("down", "down"), ("release", "down"))


@pytest.fixture
def kept(start: Start) -> list[Rank]:
    """Two ranks with the communicator `a`."""
    ranks = [start(CWSNAP_NCCL_KEEP="1") for _ in range(2)]
    join(ranks, "a")
    return ranks


def go_down(ranks: Sequence[Rank], steps: int = len(WAY_DOWN), lease_ms: int = LONG_MS) -> None:
    step(ranks, f"freeze {lease_ms}", "frozen")
    for command, state in WAY_DOWN[:steps]:
        assert not any(step(ranks, command, state))


@pytest.mark.parametrize("steps", [1, 2, 3])
def test_a_rank_resumes_alone_when_its_lease_runs_out(kept: list[Rank], steps: int) -> None:
    go_down(kept[1:])
    go_down(kept[:1], steps, lease_ms=700)
    kept[0].reach("running")
    assert kept[1].tell()["keep"]["released"]
    up(kept[1:])
    assert each(kept, "total(a, me + 1)") == [3, 3]


def test_local_calls_are_made_up_for(kept: list[Rank]) -> None:
    """The stand-in complains of a registration that is ended twice, or was never made."""
    make = "call('CommRegister', a, word(0), ONE, byref(r{0} := c_void_p())), "
    make += "call('RedOpCreatePreMulSum', byref(op{0} := c_int()), word({0}), INT64, 1, a)"
    drop = "call('CommDeregister', a, r{0}), call('RedOpDestroy', op{0}, a)"
    done = [(0, 0)] * 2
    assert each(kept, make.format(2)) == each(kept, make.format(3)) == done
    go_down(kept)
    assert each(kept, make.format(4)) == done
    assert each(kept, "call('RedOpDestroy', op2, a)") == [0, 0]
    kept[0].begin("call('CommDeregister', a, r2)")
    assert not select.select([kept[0].process.stdout], [], [], 0.3)[0], "the job would free that memory now"
    up(kept)
    assert kept[0].value() == 0
    assert each(kept, "total(a, 10, op3), total(a, 10, op4)") == [(60, 80)] * 2
    assert each(kept, drop.format(3)) == each(kept, drop.format(4)) == done


def test_an_abort_returns_at_once_and_is_carried_out_afterwards(kept: list[Rank]) -> None:
    rank = kept[0]
    go_down([rank])
    assert rank("call('CommAbort', a)") == 0
    assert rank.files()
    step([rank], "resume", "running")
    until(lambda: not rank.files())


def test_a_rank_without_the_option_or_with_a_further_communicator_is_not_armed(
    kept: list[Rank], lone: Rank
) -> None:
    step([lone, kept[0]], f"freeze {LONG_MS}", "frozen")
    assert "--keep-communicators" in lone.raw(ARM.encode())["error"]
    kept[0]("b = init(new_id()); 0")
    assert "has made a communicator" in kept[0].raw(ARM.encode())["error"]


def test_any_lines_get_an_answer_and_leave_a_way_on(start: Start) -> None:
    rank = start("hollow", CWSNAP_NCCL_KEEP="1")
    rank("a = init(); 0")
    pieces = ["keep", "comms", "imports", *" =/01", "9" * 20, "127.0.0.1", "::1"]
    head = st.sampled_from([f"arm {LONG_MS} ", f"arm {LONG_MS} keep=", "release ", "move "])
    odd = st.builds(
        lambda first, rest: first + "".join(rest), head, st.lists(st.sampled_from(pieces), max_size=8)
    )
    right = st.sampled_from([ARM, "down", "release", "release imports=0", "resume", "thaw"])

    @settings(max_examples=60, deadline=None, derandomize=True, database=None)
    @given(st.integers(0, 3), st.lists(odd | right, max_size=8))
    def check(steps: int, lines: list[str]) -> None:
        go_down([rank], steps)
        for line in lines:
            answer = rank.raw(line.encode())
            assert "error" in answer or validate_status(answer)
        until(lambda: rank.tell("resume")["state"] == "running")
        assert rank("reduce(a)") == 0

    check()
