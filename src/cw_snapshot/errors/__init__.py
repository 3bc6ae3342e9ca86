"""The base class of all our errors, and the exit codes. An error has a message, evidence, a fix and a code,
and states when to retry and what is at fault.

Every other package may import this one. An error's class docstring is the message that the user reads; see
:class:`CwError`. The public API is only what `cw_snapshot` itself exports.
"""

from cw_snapshot._system import missing_calls
from cw_snapshot.errors.base import (
    CwError,
    ExitCode,
    InternalError,
    LimitError,
    NativePartsMissingError,
    SystemFailedError,
    UsageError,
)

__all__ = [
    "CwError",
    "ExitCode",
    "InternalError",
    "LimitError",
    "NativePartsMissingError",
    "SystemFailedError",
    "UsageError",
]

missing_calls.supply()
