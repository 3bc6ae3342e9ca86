"""Limits how often one record is logged, since a daemon's loop meets the same error in every round."""

from __future__ import annotations

_MOST_KEYS = 1024


class _Period:
    def __init__(self, begun: float) -> None:
        self.begun = begun
        self.count = 0


class RepeatLimit:
    """Admits each key `most` times in a period of `seconds`."""

    def __init__(self, most: int, seconds: float) -> None:
        self._most = most
        self._seconds = seconds
        self._periods: dict[int, _Period] = {}

    def admit(self, key: int, now: float) -> int | None:
        """Return None for a record to leave out. Otherwise return how many were left out before it.

        :param key: a hash of the record, which may be large.
        """
        period = self._periods.pop(key, None) or _Period(now)
        left_out = 0
        if now - period.begun >= self._seconds:
            left_out = max(0, period.count - self._most)
            period = _Period(now)
        period.count += 1
        # The dictionary is in the order of last use, so its first key is the one to evict.
        self._periods[key] = period
        if len(self._periods) > _MOST_KEYS:
            del self._periods[next(iter(self._periods))]
        return left_out if period.count <= self._most else None
