"""The errors of a take that fails while the tree is stopped."""

from __future__ import annotations

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry


class TreeChangedError(CwError):
    """The processes that criu dumped differ from the processes that the take had stopped; the job keeps
    running.

    Fix: find out what resumes or kills the job's processes during the pause.
    """

    code = "tree-changed"
    exit_code = ExitCode.ABORTED
    retry = Retry.AT_ONCE
    blames = Blame.JOB


class ShadowMakerFailedError(CwError):
    """The take failed to fork a process of the job. The take's changes to that process were undone, and no
    snapshot was made.

    Fix: take again.
    """

    code = "shadow-maker-failed"
    exit_code = ExitCode.ABORTED


class PauseExceededError(CwError):
    """The job was paused for {seconds:.2f} s, longer than the {allowed:g} s of --max-pause.

    Fix: check whether this machine was suspended or overloaded, and whether the job's peers timed out; then
    take again.
    """

    code = "pause-exceeded"
    exit_code = ExitCode.LOST
