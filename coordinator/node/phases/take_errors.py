"""The errors of a failed take. Each tells the user whether the job still runs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import LOSS, NOT_RESTORABLE, Finding, merge_similar

if TYPE_CHECKING:
    from cw_snapshot.snapshot.preflight.prediction.predict import Prediction


class SnapshotLostError(CwError):
    """The snapshot was lost after the pause; the job runs on as before. Cause: {cause}

    Fix: {fix}
    """

    code = "snapshot-lost"
    exit_code = ExitCode.LOST


class TakeAbortedError(CwError):
    """The take was aborted; the job runs on as before. Cause: {cause}

    Fix: {fix}
    """

    code = "take-aborted"
    exit_code = ExitCode.ABORTED


class JobEndedError(CwError):
    """The job ended while it was taken; no snapshot was made. Cause: {cause}

    Fix: `cw-snapshot ps --all` shows how it ended.
    """

    code = "job-ended"
    exit_code = ExitCode.ABORTED


class CommitTooLargeError(CwError):
    """The snapshot's commit object would be too large: about {size} MiB for {trees} trees, and the limit is
    {limit} MiB. The job runs on.

    Fix: start the job with fewer labels or a shorter command line. For example, let the command read its
    arguments from a file.
    """

    code = "commit-too-large"
    exit_code = ExitCode.REFUSED


class NotEndedError(CwError):
    """The take did not end the job, because a restore of the new snapshot would be refused. The job runs on.

    Fix: resolve each listed finding, then take the job again. To end the job anyway, use `cw-snapshot stop`.
    """

    code = "not-ended"
    exit_code = ExitCode.ABORTED


def restore_obstacles(findings: Iterable[Finding]) -> list[str]:
    """Return the text of each finding that says the new snapshot could not be restored, or lacks a part of
    the job's state. If there is any, `take --stop` leaves the job running.
    """
    obstacles = (finding for finding in findings if finding.code == NOT_RESTORABLE or finding.variant == LOSS)
    return list(map(str, merge_similar(obstacles)))


class PauseTooLongError(CwError):
    """The job would be paused for {predicted:.0f} ms, longer than the {allowed:.0f} ms of
    --max-pause; it was not stopped.

    Fix: raise `take --max-pause` (setting `max_pause`). For a single-node job, `take --plan` breaks down the
    pause.
    """

    code = "pause-too-long"
    exit_code = ExitCode.REFUSED


class ShadowsDoNotFitError(CwError):
    """The job's resource limits leave no room to fork a copy-on-write shadow of every process. So the take
    had to upload some memory during the pause, and that upload did not finish within --max-pause. The job
    runs on; no snapshot was made.

    Fix: raise `take --max-pause` (setting `max_pause`). Or raise the job's resource limit; `take --plan`
    shows which limit is too low.
    """

    code = "shadows-do-not-fit"
    exit_code = ExitCode.ABORTED


def refuse_if_too_long(predicted: Prediction, allowed: timedelta, evidence: Sequence[str] = ()) -> None:
    """Check a take's predicted pause against `--max-pause`. The time for copying GPU memory, and for
    destroying and recreating NCCL communicators, is not counted.

    :raises PauseTooLongError: the pause would be longer.
    """
    stopped_seconds = predicted.pause_seconds - predicted.parts.gpus - predicted.parts.nccl
    if stopped_seconds > allowed.total_seconds():
        milliseconds = {"predicted": stopped_seconds * 1e3, "allowed": allowed.total_seconds() * 1e3}
        raise PauseTooLongError(evidence=evidence, **milliseconds)


def error_for_running_job(error: CwError, *, resumed: bool, stop: bool) -> CwError:
    """Return `error` if its exit code tells the truth about a job that still runs, or else wrap it."""
    if error.exit_code is ExitCode.HARMED:
        return error
    if not resumed:
        if error.exit_code is ExitCode.REFUSED:
            return error
        if error.exit_code is ExitCode.ABORTED and not stop:
            return error
    error_class = SnapshotLostError if resumed else TakeAbortedError
    return error_class(cause=error.message, evidence=error.evidence, fix=error.fix or "take again.")
