"""Names the files that a restore has touched in the output of the Slurm task or container that waits for it.

Nobody sees the notes of such a restore otherwise, and the job's owner may never have heard of us.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.jobs.job_output import tell_job
from cw_snapshot.coordinator.records.jobs.standbys import process_key
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.files.change_notes import FileChangeNote
from cw_snapshot.snapshot.runtimes import lookup
from cw_snapshot.snapshot.runtimes.container import SLURM

_WRITE_SECONDS = 2
"""How long a restore waits for an output that nobody reads."""


class TouchedFiles:
    """Writes each note about a touched file of one tree once."""

    def __init__(self, into: Placeholder | None, tree: int) -> None:
        self._into = into
        self._tree = tree
        self._told: set[str] = set()

    def tell(self, notes: Iterable[str], *, has_failed: bool) -> None:
        """Write those of a restore's notes that are about touched files. Never raises."""
        into = self._into
        new = [note for note in notes if isinstance(note, FileChangeNote) and note not in self._told]
        # Only a cw-standby and a cw-task have a tether.
        if not new or into is None or into.tether < 0:
            return
        with dropping(CwError, OSError):  # a TimeoutError too
            container = lookup.of_pid(into.pid)
            is_slurm_task = container is not None and bool(container.runtime == SLURM or container.task)
            # The first container's log gets all notes of a restore that succeeds (resume_or_start.py).
            if self._tree == 0 and not (is_slurm_task or has_failed):
                return
            self._told.update(new)
            write = partial(tell_job, new, process_key(into.pid, into.starttime))
            runtime.in_background(write).result(_WRITE_SECONDS)
