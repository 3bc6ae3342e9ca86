"""The gate's connections: whom a rank waits for, and how long."""

from __future__ import annotations

import math
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cw_snapshot.same_step import waiting
from cw_snapshot.same_step.gate import links
from cw_snapshot.same_step.gate.links import GateOffError, PeerLinks


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(links, "_SIGN_SECONDS", 0.02)
    monkeypatch.setattr(links, "_POLL_SECONDS", 0.02)
    monkeypatch.setattr(waiting, "_waited", False)
    monkeypatch.delenv(waiting.WAIT_VARIABLE, raising=False)


@pytest.fixture
def ring():
    """Three ranks, of which each sends to the next."""
    pairs = [socket.socketpair() for _ in range(3)]
    ranks = [PeerLinks({(n + 1) % 3: pairs[n][0]}, {(n - 1) % 3: pairs[n - 1][1]}) for n in range(3)]
    yield ranks
    for rank in ranks:
        rank.turn_off("the test has ended")


def test_all_ranks_send_more_than_a_socket_holds_at_once(ring):
    def exchange(rank):
        ring[rank].send((rank + 1) % 3, bytes([rank]) * 5_000_000)
        return ring[rank].receive((rank - 1) % 3, math.inf)

    with ThreadPoolExecutor(3) as threads:
        assert list(threads.map(exchange, range(3))) == [bytes([rank]) * 5_000_000 for rank in (2, 0, 1)]


def test_patience_ends_for_a_busy_rank_and_those_behind_learn_why(ring):
    def wait_for_first():
        with pytest.raises(GateOffError) as caught:
            ring[1].receive(0, 1.5)
        ring[1].turn_off(str(caught.value))

    threading.Thread(target=wait_for_first).start()
    while not ring[1]._receiving:
        time.sleep(0.01)
    # Its own patience is shorter, but a rank that waits itself is not busy.
    with pytest.raises(GateOffError, match="rank 0 has not called the optimizer"):
        ring[2].receive(1, 1.0)


@pytest.mark.parametrize("silent", [False, True])
def test_a_rank_that_is_gone_is_waited_for_as_long_as_for_a_recovery(monkeypatch, silent):
    monkeypatch.setenv(waiting.WAIT_VARIABLE, "1")
    monkeypatch.setattr(links, "_SILENT_SECONDS", 0.1)
    theirs, ours = socket.socketpair()
    with theirs, ours:
        if not silent:
            theirs.close()
        begun = time.monotonic()
        with pytest.raises(GateOffError, match="has not answered" if silent else "is lost"):
            PeerLinks({}, {1: ours}).receive(1, 0.01)
    assert time.monotonic() - begun >= 1
