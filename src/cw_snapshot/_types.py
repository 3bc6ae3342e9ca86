"""The types of the Python API: the settings that its calls accept, and the snapshots and jobs that
it lists.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from os import PathLike
from typing import Any, Literal, TypedDict


class Options(TypedDict, total=False):
    """Settings for one call (docs/reference/settings.md). They override the configuration file and the
    environment.
    """

    config: str | PathLike[str]
    state_dir: str | PathLike[str]
    repository: str | PathLike[str]
    passphrase_file: str | PathLike[str]
    key_file: str | PathLike[str]
    cluster: str | PathLike[str]
    max_pause: timedelta | str
    carry_size: int | str
    gpu_custom_storage: bool
    threads: int
    limit_memory: int | str
    """The most memory that an operation may use for its buffers: bytes, or a size such as `2G`."""
    compression: Literal["fast", "auto", "small"]
    trust: bool


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A snapshot as `list --json` reports it."""

    job: str
    snapshot: str
    """The snapshot's id."""
    name: str | None
    pinned: bool
    marked: bool
    """Whether the snapshot is marked as damaged or as having failed to restore; `latest:JOB` then
    skips it.
    """
    incarnation: int
    created: datetime
    nodes: list[str]
    summary: dict[str, Any] = field(repr=False)
    kind: str = "snapshot"
    """`snapshot`, `checkpoint` or `weights`. Only a snapshot can be restored."""


@dataclass(frozen=True, slots=True)
class Job:
    """A job's newest incarnation as `ps --json` reports it."""

    id: str
    state: Literal["running", "ended", "lost", "elsewhere", "partial", "unknown"]
    incarnation: int
    command: list[str]
    started: datetime
    user: str
    labels: dict[str, str]
    restored_from: str
    nodes: list[str] = field(default_factory=list)
    """The nodes that the job runs on; empty for a job on this machine."""
    exit_code: int | None = None
    """The job's exit code. It is known only for a job that has ended on this machine."""
    signal: int = 0
