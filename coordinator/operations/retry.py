"""Repeating a take or a move that has lost a race with the running job."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeVar

from cw_snapshot.coordinator.operations.failures import SECONDARY_CODES
from cw_snapshot.coordinator.operations.phase_driver import OperationResult
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import BarrierOutcome
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.errors import CwError, ExitCode

_T = TypeVar("_T")

ATTEMPTS = 4
"""Each may cost the job a pause."""
TRANSIENT = frozenset(
    {
        "connection-in-transit",
        "late-outside-connection",
        "mapping-changed",
        "mapping-missed",
        "namespace-changed",
        "not-accepted",
        "pid-taken",
        "shared-file-missed",
        "stop-timeout",
        "too-many-processes",
        "tree-changed",
        "untraceable-connection",
    }
)
"""Codes of errors that depend on what the job did at one instant, and leave it unharmed."""


@dataclass(slots=True)
class Attempt:
    """One of them."""

    earlier: list[Facts] = field(default_factory=list)
    """`code` and `message` of what ended each attempt before it."""
    conducted: OperationResult | None = None
    """The attempt sets it, for what its members have reported."""

    @property
    def notes(self) -> list[str]:
        """For the result."""
        return [f"attempt {n} was repeated: {one['message']}" for n, one in enumerate(self.earlier, 1)]

    def transient_cause(self, error: CwError) -> CwError | None:
        """What ended it, if another attempt may succeed and every member has undone its part."""
        done = self.conducted
        if (
            done is None
            or done.silent
            or done.barrier.outcome not in (BarrierOutcome.ABORTED, BarrierOutcome.LOST)
        ):
            return None
        causes = [*done.errors.values(), *([done.raised] if done.raised else [])]
        causes = [c for c in causes or [error] if not isinstance(c, CwError) or c.code not in SECONDARY_CODES]
        found = [cause for one in causes if (cause := _transient(one))]
        unharmed = error.exit_code in (ExitCode.ABORTED, ExitCode.LOST) and error.code != "job-ended"
        return found[0] if unharmed and found and len(found) == len(causes) else None


def _transient(error: BaseException | None) -> CwError | None:
    """An error may have been wrapped to say what became of the job."""
    while isinstance(error, CwError):
        if error.code in TRANSIENT:
            return error
        error = None if error.__cause__ is error else error.__cause__  # a move's refusal is its own cause
    return None


def with_retries(run: Callable[[Attempt], _T]) -> _T:
    """Run an operation until it succeeds, fails for a lasting cause, or has had all its attempts."""
    earlier: list[Facts] = []
    while True:
        attempt = Attempt(list(earlier))
        try:
            return run(attempt)
        except CwError as error:
            cause = attempt.transient_cause(error)
            if cause is None or len(earlier) + 1 == ATTEMPTS:
                if earlier:
                    codes = ", ".join(one["code"] for one in earlier)
                    error.evidence.append(f"this was attempt {len(earlier) + 1}, after {codes}")
                raise
            earlier.append({"code": cause.code, "message": cause.message})
        time.sleep(len(earlier) * deadlines.RETRY.total_seconds())
