"""The form in which a node reports a decision about a file."""

from typing import NotRequired, TypedDict


class FileDecisionJson(TypedDict):
    """A :class:`FileDecision` in a restore's plan. Only a file that is created has an owner and a mode."""

    path: str
    act: str
    why: str
    uid: NotRequired[int]
    gid: NotRequired[int]
    mode: NotRequired[str]
