"""The question by which a prune has an agent prune one folder of a large repository."""

from __future__ import annotations

from typing import TypedDict

from cw_snapshot.coordinator.protocol.messages.topics import Topic


class FolderPruneQuestion(TypedDict):
    """The repository, and the fields of `PruneOptions` that concern a folder.

    The option `alone` is left out. An agent's prune can outlive its command, so it must never assume that
    nobody else uses the repository.
    """

    url: str
    repository_id: str
    """The agent refuses if it finds another repository at `url`, as with a path that is not shared."""
    key: str
    """The master key in hexadecimal; empty if the repository is not encrypted."""
    folder: str
    grace_seconds: float
    most_unused: float
    repack_located: bool
    dry_run: bool
    ignored: list[tuple[str, str]]
    """The job and id of each snapshot in `PruneOptions.ignored`."""
    seconds: float
    """The agent ends the prune after this time."""


class FolderPruneAnswer(TypedDict):
    """A `PruneResult`. Its errors are in the text form of `remote_errors`."""

    counts: dict[str, float]
    interrupted: bool
    full: str | None
    problems: list[str]


PRUNE_FOLDER = Topic[FolderPruneQuestion, FolderPruneAnswer]("prune-folder")
