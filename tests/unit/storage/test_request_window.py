"""The number of requests in flight, on simulated links."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count

import pytest

from cw_snapshot.storage.request_window import RequestWindow

MB, PACK = 1e6, 32 << 20
FAST, S3_REQUEST = 50_000 * MB, 85 * MB
NODE_BYTES = 544e9


@dataclass
class SimulatedLink:
    """Divides its rate evenly among the requests that are past their delay."""

    rate: Callable[[float], float]
    """Bytes a second, by the time."""
    request_rate: Callable[[float], float] = lambda _: S3_REQUEST
    admitted: int = 1 << 30
    """The server refuses requests beyond this many, and their clients try again within a second."""
    sizes: tuple[int, ...] = (PACK,)
    history: list[tuple[float, int, float]] = field(default_factory=list)
    """At each request's end: the time, the sum of the windows, and the bytes carried so far."""

    def carry(self, windows: list[RequestWindow], total: float, seed: int = 0) -> float:
        """Keep the windows full until `total` bytes are carried, and return the seconds."""
        chance, order = random.Random(seed), count()  # noqa: S311
        now = served = sent = carried = 0.0  # served: the bytes that a request since the start would have
        delayed: list[tuple] = []
        flowing: list[tuple] = []
        flying, refused = dict.fromkeys(windows, 0), {}

        def fill(window: RequestWindow) -> None:
            nonlocal sent
            while flying[window] < window.size and sent < total:
                flying[window] += 1
                sent += (size := chance.choice(self.sizes))
                delay = 0.01 + chance.expovariate(1 / 0.015)
                heapq.heappush(delayed, (now + delay, next(order), window, window.begin(now), size))

        for window in windows:
            fill(window)
        while delayed or flowing:
            speed = min(self.request_rate(now), self.rate(now) / max(1, len(flowing)))
            end = now + (flowing[0][0] - served) / speed if flowing else float("inf")
            arrives = bool(delayed) and delayed[0][0] < end
            then = delayed[0][0] if arrives else end
            served, now = served + speed * (then - now), then
            if not arrives:
                _, _, window, begun, size = heapq.heappop(flowing)
                window.end(begun, size, now, retried=id(begun) in refused)
                refused.pop(id(begun), None)
                flying[window] -= 1
                carried += size
                self.history.append((now, sum(one.size for one in windows), carried))
                fill(window)
            elif len(flowing) < self.admitted:
                _, *request = heapq.heappop(delayed)
                heapq.heappush(flowing, (served + request[-1] * chance.uniform(0.8, 1.2), *request))
            else:
                _, *request = heapq.heappop(delayed)
                refused[id(request[2])] = True
                heapq.heappush(delayed, (now + chance.random(), *request))
        return now

    def settled(self) -> tuple[float, float]:
        """Return the mean sum of the windows, and the rate, from half of the requests to nine tenths."""
        late = self.history[len(self.history) // 2 : len(self.history) * 9 // 10]
        rate = (late[-1][2] - late[0][2]) / (late[-1][0] - late[0][0])
        return sum(size for _, size, _ in late) / len(late), rate


def node(workers: int = 8) -> list[RequestWindow]:
    return [RequestWindow(1024 // workers, 64 // workers) for _ in range(workers)]


@pytest.mark.parametrize("seed", range(3))
def test_eight_workers_fill_400_gigabits_within_a_few_requests_time(seed: int) -> None:
    link = SimulatedLink(lambda _: FAST)
    seconds = link.carry(node(), NODE_BYTES, seed)
    assert next(time for time, size, _ in link.history if size >= FAST / S3_REQUEST) < 2.5
    assert seconds < NODE_BYTES / FAST + 2
    size, rate = link.settled()
    assert rate > 0.97 * FAST and size < 1.6 * FAST / S3_REQUEST


def test_a_fixed_number_stays() -> None:
    link = SimulatedLink(lambda _: FAST)
    assert link.carry([RequestWindow(8) for _ in range(8)], NODE_BYTES / 10) > 10
    assert {size for _, size, _ in link.history} == {64}


@pytest.mark.parametrize(
    ("rate", "workers", "most"), [(12 * MB, 1, 6), (125 * MB, 1, 6), (125 * MB, 8, 48), (1250 * MB, 1, 26)]
)
def test_a_slow_link_stays_full_with_few_requests(rate: float, workers: int, most: int) -> None:
    link = SimulatedLink(lambda _: rate)
    assert link.carry(node(workers), 3000 * PACK) < 1.03 * 3000 * PACK / rate
    assert link.settled()[0] <= most


def test_a_very_slow_link_never_gets_more_than_the_first_requests() -> None:
    link = SimulatedLink(lambda _: 12 * MB)
    link.carry(node(1), 1000 * PACK)
    assert max(size for _, size, _ in link.history) == 64


def test_nodes_that_share_a_store_do_not_outbid_each_other() -> None:
    link = SimulatedLink(lambda _: FAST)
    seconds = link.carry([RequestWindow(1024, 64) for _ in range(16)], 50_000 * PACK)
    assert seconds < 1.03 * 50_000 * PACK / FAST
    assert link.settled()[0] < 1.5 * 16 * 64


@pytest.mark.parametrize("admitted", [16, 200])
def test_a_throttling_server_gets_little_more_than_it_admits(admitted: int) -> None:
    link = SimulatedLink(lambda _: FAST, admitted=admitted)
    link.carry(node(1), 60 * admitted * PACK)
    size, rate = link.settled()
    assert rate > 0.8 * admitted * S3_REQUEST and size < 1.3 * admitted


@pytest.mark.parametrize("slower", [1.4, 2, 20])
def test_requests_that_become_slower_for_another_reason_keep_their_first_number(slower: float) -> None:
    """As when the first packs come from a cache."""
    link = SimulatedLink(lambda _: FAST / 4, lambda now: S3_REQUEST / (1 if now < 3 else slower))
    link.carry(node(1), 10_000 * PACK)
    assert link.settled()[0] >= 63


@pytest.mark.parametrize(("before", "after"), [(125 * MB, 12_500 * MB), (12_500 * MB, 1250 * MB)])
def test_the_window_follows_a_link_that_changes(before: float, after: float) -> None:
    link = SimulatedLink(lambda now: before if now < 2000 * PACK / before else after)
    link.carry(node(1), 10_000 * PACK)
    size, rate = link.settled()
    assert rate > 0.95 * after and size < 2 * after / S3_REQUEST


def test_short_requests_are_not_taken_for_a_full_link() -> None:
    link = SimulatedLink(lambda _: FAST / 4, sizes=(PACK, PACK // 3, 1 << 20, 4096))
    link.carry(node(1), 5000 * PACK)
    assert link.settled()[1] > 0.95 * FAST / 4


def test_a_window_that_is_not_used_neither_grows_nor_shrinks() -> None:
    window = RequestWindow(1024, 64)
    for second in range(100):
        for request in [window.begin(second) for _ in range(5)]:
            window.end(request, PACK, second + 0.4)
    assert window.size == 64
