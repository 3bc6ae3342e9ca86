"""Repeat a take, migration or restore that failed only because of what happened at that instant."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeVar

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.operations.phase_driver import OperationResult
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import BarrierOutcome
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry

_T = TypeVar("_T")

ATTEMPTS = 4
"""The most attempts at an operation that fails for a transient reason. It is small, because each attempt
may pause the job.
"""


@dataclass(slots=True)
class Attempt:
    """One attempt at a take, migration or restore."""

    earlier: list[dict[str, str]] = field(default_factory=list)
    """The `code` and `message` of the error that ended each earlier attempt."""
    conducted: OperationResult | None = None
    """The participants' results and errors. The operation sets this once its phases begin."""

    @property
    def notes(self) -> list[str]:
        """One line about each earlier attempt, for the report."""
        return [
            f"attempt {number} was repeated: {failure['message']}"
            for number, failure in enumerate(self.earlier, 1)
        ]

    def transient_cause(self, error: CwError) -> CwError | None:
        """Return the error that ended this attempt, if another attempt may succeed and every participant has
        undone its part.
        """
        done = self.conducted
        if done is None:  # it failed before its first phase
            return None
        if done.silent:  # a participant may not have undone its part
            return None
        if done.barrier.outcome not in (BarrierOutcome.ABORTED, BarrierOutcome.LOST):
            return None
        job_runs_on = error.exit_code in (ExitCode.ABORTED, ExitCode.LOST) and error.code != "job-ended"
        if not job_runs_on:
            return None

        errors: list[Exception] = list(done.errors.values())
        if done.raised:
            errors.append(done.raised)
        root_causes = [cause for cause in errors or [error] if not _follows_another(cause)]
        transient_causes = [_transient(cause) for cause in root_causes]
        # A single lasting cause would end the next attempt too.
        if transient_causes and all(transient_causes):
            return transient_causes[0]
        return None


def _follows_another(error: BaseException) -> bool:
    return isinstance(error, CwError) and error.blames == Blame.OTHER_NODE


def _transient(error: BaseException | None) -> CwError | None:
    """Return the transient error among `error` and its causes, or None. It may have been wrapped in an error
    that says what became of the job.
    """
    while isinstance(error, CwError):
        if error.retry == Retry.AT_ONCE:
            return error
        if error.__cause__ is error:  # a migration's refusal is its own cause
            return None
        error = error.__cause__
    return None


def with_retries(run: Callable[[Attempt], _T]) -> _T:
    """Run an operation until it succeeds, fails for a lasting cause, or has had all its attempts."""
    earlier: list[dict[str, str]] = []
    while True:
        attempt = Attempt(list(earlier))
        try:
            return run(attempt)
        except CwError as error:
            cause = attempt.transient_cause(error)
            if cause is None or len(earlier) + 1 == ATTEMPTS:
                if earlier:
                    codes = ", ".join(failure["code"] for failure in earlier)
                    error.evidence.append(f"this was attempt {len(earlier) + 1}, after {codes}")
                raise
            earlier.append({"code": cause.code, "message": cause.message})
        runtime.sleep(len(earlier) * deadlines.RETRY.total_seconds())
