"""What a restore must know before it puts back a job's temporary files, or those of its container (P17)."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from posixpath import basename, dirname

from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.container.changes_walk import VANISHED, opened_beneath


@dataclass(frozen=True, slots=True)
class ResumeTerms:
    """The times are the job's, in seconds since 1970."""

    began_at: float
    snapshot_at: float
    ended_at: float
    may_be_result: Callable[[str], bool]
    """Says whether a path lies where the job works, and is not harmless."""
    refusal: type[CwError]
    """The error for a file that can't be put back."""
    servers_since: float = math.inf
    """From when the job's servers have run afresh, for its saved ones to replace them."""
    is_occupied: bool = False
    """Whether they still run."""

    def may_be_jobs(self, file: os.stat_result) -> bool:
        """Return whether a file on another disk may be from the job's earlier stay there."""
        return self.began_at <= file.st_ctime <= self.ended_at

    def is_lost_work(self, path: str, file: os.stat_result) -> bool:
        """Return whether the job would meet a file of its container that the snapshot lacks."""
        return file.st_ctime > self.snapshot_at and self.may_be_result(path)


def hides_image_file(upper: Path, path: str) -> bool:
    """Return whether a file in an overlay's upper layer is a changed copy of one of the image."""
    layer = os.open(upper, os.O_PATH | os.O_DIRECTORY)
    try:
        # The container can put a link in place of any folder on the way.
        with opened_beneath(layer, dirname(path)) as folder:
            attributes = os.listxattr(f"/proc/self/fd/{folder}/{basename(path)}", follow_symlinks=False)
    except OSError as error:
        if error.errno not in VANISHED:
            raise
        return False
    finally:
        os.close(layer)
    return any(attribute.endswith(".overlay.origin") for attribute in attributes)
