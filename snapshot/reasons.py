"""Reasons of the form "CAUSE; ADVICE", whose cause can also be shown alone.

A restore's advice is wrong in a migration or a warning. Cutting the text at a semicolon would also cut a path
that has one.
"""

from __future__ import annotations


class _AdvisedReason(str):
    """The whole text, which remembers its two parts. Formatting it into another string loses them."""

    __slots__ = ("advice", "cause")
    cause: str
    advice: str


def with_advice(reason: str, *advice: str) -> str:
    """Return a reason followed by what the user can do, or should know. It keeps any earlier advice."""
    advised = _AdvisedReason("; ".join([reason, *advice]))
    advised.cause = cause_of(reason)
    advised.advice = "; ".join(filter(None, [advice_of(reason), *advice]))
    return advised


def cause_of(reason: str) -> str:
    """Return a reason without what :func:`with_advice` has added."""
    return reason.cause if isinstance(reason, _AdvisedReason) else reason


def advice_of(reason: str) -> str:
    """Return what :func:`with_advice` has added to a reason, or ""."""
    return reason.advice if isinstance(reason, _AdvisedReason) else ""
