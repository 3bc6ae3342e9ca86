"""UP connects the ranks that had been connected; DOWN waits for NCCL's threads only once."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from tests.nccl_ckpt_c.conftest import (
    LONG_MS,
    Rank,
    Start,
    arm,
    down,
    each,
    join,
    prepare,
    step,
    take,
    until,
    up,
)

SEND = "direct('Send', a, 1)"


@pytest.fixture
def connected(pair: list[Rank]) -> list[Rank]:
    """Rank 0 has sent to rank 1, on both communicators."""
    each(pair, "[direct(('Send', 'Recv')[me], comm, 1 - me) for comm in (a, b)], real.fake_stream_wait(None)")
    return pair


def sends_alone(ranks: list[Rank]) -> bool:
    """The send returns before its receive has begun."""
    return bool(ranks[0](SEND) == ranks[1]("direct('Recv', a, 0)") == 0)


def test_a_send_does_not_block_after_a_take_and_up_is_not_counted(connected: list[Rank]) -> None:
    for _ in range(2):
        counts = connected[0].tell()["counts"]
        take(connected)
        assert [rank.tell()["counts"] for rank in connected] == [counts] * 2
        assert sends_alone(connected)


@pytest.mark.parametrize(
    ("call", "pairs"),
    [
        ("'AlltoAll', buffer, buffer, ONE, INT64, a, None", {"01", "02", "10", "12", "20", "21"}),
        ("'Gather', buffer, buffer, ONE, INT64, 1, a, None", {"01", "21"}),
        ("'Scatter', buffer, buffer, ONE, INT64, 1, a, None", {"10", "12"}),
    ],
)
def test_collectives_that_are_sends_connect_their_peers(start: Start, call: str, pairs: set[str]) -> None:
    ranks = [start() for _ in range(3)]
    join(ranks, "a")
    each(ranks, f"buffer = (c_long * 3)(); call({call})")
    take(ranks)
    for sender, receiver in map(tuple, pairs):
        assert ranks[int(sender)](f"direct('Send', a, {receiver})") == 0
        assert ranks[int(receiver)](f"direct('Recv', a, {sender})") == 0


def lazy_pair(start: Start, config: str = "None", **variables: str) -> list[Rank]:
    ranks = [start(NCCL_RUNTIME_CONNECT="1", **variables) for _ in range(2)]
    join(ranks, "a", config)
    return ranks


@pytest.mark.parametrize("words", [1, 1 << 18], ids=["small", "large"])
@pytest.mark.parametrize("variables", [{}, {"NCCL_CHECK_POINTERS": "1"}], ids=["simulated", "launched"])
def test_a_collective_does_not_block_after_a_take_although_nccl_connects_lazily(
    start: Start, words: int, variables: dict
) -> None:
    ranks = lazy_pair(start, **variables)
    each(ranks, f"buffer = (c_long * {words})(); 0")
    each(ranks, f"call('AllReduce', buffer, buffer, c_long({words}), INT64, 0, a, None)")
    each(ranks, "real.fake_stream_wait(None)")
    for _ in range(2):
        counts = ranks[0].tell()["counts"]
        take(ranks)
        assert ranks[0].tell()["counts"] == counts
        assert [rank("reduce(a)") for rank in ranks] == [0, 0]  # one after the other
        each(ranks, "real.fake_stream_wait(None)")


def test_a_collective_that_was_rejected_connects_nobody(start: Start, faults: Path) -> None:
    ranks = lazy_pair(start)
    faults.write_text("ncclAllReduce 0 4 once")
    assert ranks[0]("reduce(a)") == 4
    down(ranks, up_ms=5000)
    up(ranks)


@pytest.mark.parametrize(
    ("config", "variables"),
    [("config(0)", {}), ("None", {"NCCL_COMM_BLOCKING": "0"}), ("None", {"NCCL_CHECK_POINTERS": "1"})],
)
def test_a_rank_says_if_nccl_would_not_only_simulate(start: Start, config: str, variables: dict) -> None:
    assert not lazy_pair(start, config, **variables)[0].tell()["simulates"]


def test_a_send_that_was_rejected_connects_nobody(pair: list[Rank], faults: Path) -> None:
    faults.write_text("ncclSend 0 4 once")
    assert pair[0](SEND) == 4
    take(pair)


def test_ranks_connect_only_if_told(connected: list[Rank], faults: Path) -> None:
    """A peer with an older library would never come."""
    for rank, words in zip(connected, prepare(connected), strict=True):
        rank.tell(f"arm {LONG_MS} {words}")
    faults.write_text("ncclSend -1 2\nncclRecv -1 2")
    step(connected, "down", "down")
    up(connected)


def test_armed_ranks_connect_their_new_communicators(connected: list[Rank]) -> None:
    arm(connected)
    up(connected)
    assert sends_alone(connected)


def test_an_armed_rank_does_not_wait_for_a_peer_that_was_never_armed(connected: list[Rank]) -> None:
    connected[0].tell(f"arm 500 connect=1 {prepare(connected)[0]}")
    assert "ncclCommInitRank" in step(connected, "resume", "running")[0]
    assert sends_alone(connected)


@pytest.mark.slow
@pytest.mark.parametrize("aborting", [0, 1])
def test_an_aborted_communicator_connects_for_its_peers(connected: list[Rank], aborting: int) -> None:
    down(connected)
    connected[aborting]("call('CommAbort', b)")
    assert not step(connected, "resume", "running")[1 - aborting]
    assert sends_alone(connected)
    until(lambda: connected[aborting].files() == 1)


@pytest.mark.slow
def test_a_peer_that_does_not_connect_is_a_loss_within_the_limit(connected: list[Rank], faults: Path) -> None:
    down(connected, up_ms=3000)
    faults.write_text("ncclRecv 1 hang")
    why = step(connected, "resume", "lost")
    assert "not all ranks came to the first ncclSend and ncclRecv in 3000 ms" in why


def test_communicators_go_down_together(start: Start) -> None:
    rank = start(FAKE_NCCL_POLL_MS="500")
    rank("[init(new_id()) for _ in range(8)]; 0")
    down([rank])
    assert rank("c_int.in_dll(real, 'fake_nccl_waits').value") < 4


def test_another_address_lasts_through_a_move_and_until_it_is_taken_back(pair: list[Rank]) -> None:
    def root() -> str:
        return socket.inet_ntoa(bytes.fromhex(prepare(pair)[0][41:49]))

    step(pair, "bind 127.0.0.2", "running")
    assert root() == "127.0.0.2"
    down(pair)
    step(pair, "move 127.0.0.1=127.0.0.3 127.0.0.2=127.0.0.4 127.0.0.2/0=127.0.0.2", "down")
    up(pair)
    assert (root(), pair[0].tell()["address"]) == ("127.0.0.4", "127.0.0.3")
    step(pair, "bind", "frozen")
    assert root() == "127.0.0.3"
    assert "can't use" in pair[0].raw(b"bind ::1")["error"]
