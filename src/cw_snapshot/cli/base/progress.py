"""Progress on stderr: a bar with rate and time left on a terminal, a line per phase elsewhere."""

from __future__ import annotations

import sys
from types import TracebackType
from typing import TYPE_CHECKING

from cw_snapshot.cli.base.command import note

if TYPE_CHECKING:  # rich costs 30 ms, and scripts have no terminal
    from rich.progress import Progress, TaskID


def _bar() -> Progress:
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        DownloadColumn,
        Progress,
        TextColumn,
        TimeRemainingColumn,
        TransferSpeedColumn,
    )

    return Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        DownloadColumn(binary_units=True),
        TransferSpeedColumn(),
        TimeRemainingColumn(),
        console=Console(stderr=True),
        transient=True,
    )


_DESCRIPTIONS = {
    "preflight": "checking the job",
    "collapse": "collapsing small pages into huge pages",
    "measure": "measuring the network's speed, and how fast the job's memory changes",
    "ahead": "copying memory while the job runs",
    "pause": "pausing the job",
    "pages": "copying the job's memory",
    "replicate": "copying the snapshot to the other nodes' caches",
    "upload": "storing the snapshot in the repository",
    "commit": "committing the snapshot",
    "plan": "checking the snapshot against this machine",
    "fetch": "fetching the snapshot",
    "skeleton": "rebuilding the job's processes",
}
"""What the user reads for each phase. The names on the left stay, since records and JSON have them."""


class TerminalProgress:
    """Shows phases, with progress for those that count bytes."""

    def __init__(self) -> None:
        self._bar = _bar() if sys.stderr.isatty() else None
        self._task: TaskID | None = None

    def __enter__(self) -> TerminalProgress:
        if self._bar is not None:
            self._bar.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._bar is not None:
            self._bar.stop()

    def phase(self, name: str) -> None:
        description = _DESCRIPTIONS.get(name, name)
        if self._bar is None:
            note(f"{description} ...")
            return
        if self._task is None:
            self._task = self._bar.add_task(description, total=None)
        self._bar.update(self._task, description=description, completed=0, total=None)

    def bytes_done(self, done: int, total: int) -> None:
        if self._bar is not None and self._task is not None:
            self._bar.update(self._task, completed=done, total=total)
