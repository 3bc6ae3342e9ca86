"""Deciding how many requests to the store are in flight, from how long the finished ones took. Pure.

While the link and the server have room, one more request is as fast as the others. Once they are full, the
requests slow each other down. So the number that helps is the total rate divided by the best rate that a
request has had. A server that refuses requests says so itself.

Maximizing the total rate would not do: on a link that several processes or nodes share, each of them would
gain by sending more, at the cost of the others.

The number is adjusted after each *round*: about as many finished requests as were in flight at once. *Speed*
means the bytes a second of one request, and *rate* those of all requests together.

The first of these rules that applies gives the next round's number (`_next_size`):

1. The server throttles: more than 5 % of the requests, and at least two, were retried. The number becomes
   what the server accepted, but at least half. From then on it grows by a tenth, where it would have doubled.
2. Even the first round may have filled the link, so that no request has shown the best speed. The signs are
   that its requests took over 10 s, or that more requests gave no higher rate. The number then *descends*: it
   halves until the rate falls (`_Descent`).
3. Otherwise the round's speed decides, as a fraction of the best speed (`_size_for`):

       0.9 or more   twice as many
       0.75 to 0.9   up to twice as many
       less          a third more than fill the link, plus one, and at least half as many
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

LEAST_REQUESTS = 2
"""With fewer, the link would be idle between two requests."""
_LEAST_SAMPLES = 4
_FULL = 0.75
"""The share of their best speed at which requests are held. A third more are then in flight than fill the
link, which covers the delay between requests and errors of measurement.
"""
_FREE = 0.9
"""From this share of their best speed on, requests count as unhindered, and their number grows the most."""
_CHANGED = 1.4
"""The factor by which two rounds' numbers of requests must differ for a comparison to mean something."""
_NOISE = 1.15
"""Speeds and rates within this factor count as equal."""
_THROTTLED = 0.05
"""The share of retried requests from which a server counts as throttling. S3 fails a few at any load."""
_GROWTH = 2.0
_CAUTIOUS_GROWTH = 1.1
"""The most by which a round multiplies the number: at first, and once the server has throttled."""
_SLOW_SECONDS = 10
"""If the first requests take this long, fewer are tried before more. The largest pack takes S3 about 3 s."""


class RequestStart(NamedTuple):
    """What `RequestWindow.end` must know of a request's start."""

    time: float
    request_seconds: float
    """The value of `RequestWindow._request_seconds` at that time."""


@dataclass
class _Round:
    """Sums over about as many finished requests as were in flight at once."""

    requests: int = 0
    retried: int = 0
    nbytes: int = 0
    seconds: float = 0
    shared_seconds: float = 0
    """Each request's seconds, times the mean number that were in flight meanwhile."""

    @property
    def speed(self) -> float:
        """Bytes a second of one request."""
        return self.nbytes / self.seconds

    @property
    def in_flight(self) -> float:
        return self.shared_seconds / self.seconds

    @property
    def rate(self) -> float:
        """Bytes a second of all requests."""
        return self.speed * self.in_flight


class _Descent:
    """Rule 2: finds out whether even the first requests filled the link, by trying fewer."""

    def __init__(self, first_round: _Round) -> None:
        self._smallest_round = first_round
        self._has_begun = first_round.seconds > _SLOW_SECONDS * first_round.requests
        self._more_were_faster = False

    def add(self, latest: _Round) -> None:
        if not self._is_over() and _differ(latest.in_flight, self._smallest_round.in_flight, _CHANGED):
            few, many = sorted((latest, self._smallest_round), key=lambda measured: measured.in_flight)
            self._smallest_round = few
            self._has_begun = True
            self._more_were_faster = many.rate > _NOISE * few.rate

    def size_to_try(self) -> float | None:
        """Return the next number of requests, or None if the rule does not apply."""
        return self._smallest_round.in_flight / 2 if self._has_begun and not self._is_over() else None

    def _is_over(self) -> bool:
        has_no_fewer_to_try = self._smallest_round.in_flight < _CHANGED * LEAST_REQUESTS
        return self._more_were_faster or has_no_fewer_to_try


class RequestWindow:
    """The number of requests that one process may have in flight. Times are seconds of any steady clock. Not
    thread-safe.

    :param most: the number is never higher.
    :param first: the number until something is measured. With 0 it is always `most`.
    """

    def __init__(self, most: int, first: int = 0) -> None:
        self._first_size = min(first or most, most)
        self.size = self._first_size
        """How many requests may be in flight now. The caller enforces it."""
        self._max_size = most
        self._is_adaptive = first > 0

        # Measuring the current round.
        self._in_flight = 0
        self._now = 0.0
        self._request_seconds = 0.0
        """The integral of the number in flight over time."""
        self._longest = 0
        """The bytes of the largest request so far."""
        self._round = _Round()

        # What the earlier rounds have shown.
        self._best_speed = 0.0
        self._recent_speed = 0.0
        """Like `_best_speed`, but reset when a lower speed turns out not to be due to our own requests."""
        self._reference_round: _Round | None = None
        """The round with which `_update_speeds` compares: the last at which the speed or the number in flight
        changed notably. None before the first round has ended.
        """
        self._descent: _Descent | None = None
        self._growth = _GROWTH

    def begin(self, now: float) -> RequestStart:
        """Note that a request starts."""
        self._advance(now)
        self._in_flight += 1
        return RequestStart(now, self._request_seconds)

    def end(self, request: RequestStart, nbytes: int, now: float, *, retried: bool = False) -> None:
        """Note that a request has carried `nbytes`, and adjust `size`."""
        self._advance(now)
        self._in_flight -= 1
        self._longest = max(self._longest, nbytes)
        # A short request is slow because of its delay, however free the link is.
        comparable = 2 * nbytes > self._longest and now > request.time
        if not (self._is_adaptive and comparable):
            return
        current_round = self._round
        current_round.requests += 1
        current_round.retried += retried
        current_round.nbytes += nbytes
        current_round.seconds += now - request.time
        current_round.shared_seconds += self._request_seconds - request.request_seconds
        if current_round.requests >= max(_LEAST_SAMPLES, round(current_round.in_flight)):
            self._round = _Round()
            self.size = min(self._max_size, max(LEAST_REQUESTS, round(self._next_size(current_round))))

    def _advance(self, now: float) -> None:
        self._request_seconds += self._in_flight * (now - self._now)
        self._now = now

    def _next_size(self, latest: _Round) -> float:
        """Record a finished round, and apply the module's three rules in order."""
        self._descent = self._descent or _Descent(latest)
        self._descent.add(latest)
        self._update_speeds(latest)
        is_throttled = latest.retried > max(1, _THROTTLED * latest.requests)
        if is_throttled:
            # Shrink to the share of requests that the server has accepted, but at most by half.
            self._growth = _CAUTIOUS_GROWTH
            accepted_share = 1 - latest.retried / latest.requests
            return min(self.size, latest.in_flight * max(0.5, accepted_share))
        fewer = self._descent.size_to_try()
        if fewer is not None:
            return fewer
        # The best speed may be out of reach, as after packs from a cache, and would shrink the number for
        # good. So the best recent speed counts too. But a link that others fill looks the same, and all would
        # raise their numbers without end. So the recent speed justifies no more than the first number.
        size_by_recent_speed = min(self._first_size, self._size_for(latest, self._recent_speed))
        return max(size_by_recent_speed, self._size_for(latest, self._best_speed))

    def _size_for(self, latest: _Round, unhindered_speed: float) -> float:
        """Return the next number of requests, if one request on a free link has `unhindered_speed`."""
        relative_speed = latest.speed / unhindered_speed
        if relative_speed > _FULL:
            growth = min(self._growth, 1 + (relative_speed - _FULL) / (_FREE - _FULL))
            # Grow from the number that was in flight, not from `size`, which the caller may not have used up.
            return max(self.size, latest.in_flight * growth, latest.in_flight + 1)
        # The extra request evens out the windows of processes that share a link.
        return latest.in_flight * max(0.5, relative_speed / _FULL) + 1

    def _update_speeds(self, latest: _Round) -> None:
        """Keep the best speeds. The recent one is outdated if the number of requests has changed and their
        speed has not, or if there are no fewer to try.
        """
        outdated = round(latest.in_flight) <= LEAST_REQUESTS
        if self._reference_round is None or _differ(latest.speed, self._reference_round.speed, _NOISE):
            self._reference_round = latest
        elif _differ(latest.in_flight, self._reference_round.in_flight, _CHANGED):
            self._reference_round = latest
            outdated = True
        self._recent_speed = latest.speed if outdated else max(self._recent_speed, latest.speed)
        self._best_speed = max(self._best_speed, latest.speed)


def _differ(first: float, second: float, factor: float) -> bool:
    return max(first, second) > factor * min(first, second)
