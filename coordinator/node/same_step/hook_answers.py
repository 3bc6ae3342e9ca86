"""The declared types of the same-step hook's answers (same_step/control.py).

The job can forge them, and its hook may be of an older release. So any field may be missing, and readers
convert and shorten each one that they use.
"""

from __future__ import annotations

from typing import TypedDict


class HookStatus(TypedDict, total=False):
    """The answer to `status` and `take`. `HookedRank` explains the fields."""

    rank: int | None
    """None before the first optimizer step. The only other field is then `obstacle`."""
    step: int
    obstacle: str
    doubt: str
    tolerant: bool | None
    replay: str
    taken_at: int
    last_stop: int
    why_last_stop: str
    journal_from: int
    mirrors: int


class HookReply(HookStatus, total=False):
    """The answer to any request but `rescue`, whose answer is a `RescueReport`."""

    # To `size`:
    bytes: int
    # To `fingerprints`:
    group: str
    prints: list[int]
    names: list[str]
