"""What every failure of cw-snapshot has in common: a message, evidence, a fix, an exit code.

A leaf: every room imports it, it imports none. The class docstring is the message that the
user reads; see :class:`CwError`.

Internal: the public API is what `cw_snapshot` itself exports.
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
