"""The replies of our NCCL plugins, which the agent passes on to coordinators. A job can forge them."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict, TypeVar

_T = TypeVar("_T")
_LONGEST_TEXT = 256
_COUNTER_RANGE = range(-1, 1 << 64)


class NetNicStats(TypedDict):
    nic: str
    disabled: NotRequired[bool]


class NetLaneStats(TypedDict):
    nic: str
    state: str
    last_event: str
    bytes: int
    rtt_us: int
    failures: int
    last_event_s: int
    switches: NotRequired[int]


class NetCommunicatorStats(TypedDict):
    role: str
    home: NotRequired[str]
    lanes: list[NetLaneStats]


class NetStats(TypedDict):
    """What we use of the net plugin's reply to `stats`. `NicUse` explains the fields."""

    transport: NotRequired[str]
    port: NotRequired[int]
    nics: list[NetNicStats]
    communicators: list[NetCommunicatorStats]
    silent: NotRequired[str]
    """Set by the agent: why the process has given no statistics. The lists are then empty."""


class ProcessNetStats(NetStats):
    pid: int
    rank: int | None


def trimmed_reply(reply: object, declared: type[_T]) -> _T:
    """Return a copy of a reply that is safe to pass on: it has only the declared fields, and short texts.

    :raises ValueError: the reply has another type, or a number that no counter can have.
    """
    import msgspec  # late, because the help of `links` imports this module

    try:
        trimmed: _T = _bounded(msgspec.convert(reply, declared))
    except msgspec.ValidationError as error:
        raise ValueError(error) from error
    return trimmed


def _bounded(value: object) -> Any:
    if isinstance(value, dict):
        return {name: _bounded(field) for name, field in value.items()}
    if isinstance(value, list):
        return list(map(_bounded, value))
    if isinstance(value, str):
        return value[:_LONGEST_TEXT]
    if isinstance(value, int) and value not in _COUNTER_RANGE:
        raise ValueError("a counter is out of range")
    return value
