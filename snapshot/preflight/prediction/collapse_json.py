"""The JSON of `take --collapse`. It is apart from collapse.py so that messages can import it cheaply."""

from typing import TypedDict


class CollapseJson(TypedDict):
    candidate_bytes: int
    collapsed_bytes: int
    growth_bytes: int
    failed: dict[str, int]
    stopped: str
    seconds: float


class CollapseReportJson(CollapseJson):
    pause_seconds_before: float
    pause_seconds_after: float
