"""The errors of exports and imports."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import contextmanager

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame

MALFORMED = (
    ValueError,
    TypeError,
    LookupError,
    AttributeError,
    ArithmeticError,
    RecursionError,
    struct.error,
)
"""The exceptions that parsing raises when the data has another structure than its format prescribes."""
_MAX_LISTED_ENTRIES = 20


class ImportDamagedError(CwError):
    """{file} is damaged or truncated: {what}. No checkpoint was created.

    Fix: copy the file again, or wait until the program that writes the file has ended.
    """

    code = "import-damaged"
    exit_code = ExitCode.INTEGRITY
    blames = Blame.FILES


class ImportRefusedError(CwError):
    """{path} can't be imported: {what}. No checkpoint was created.

    Fix: {fix}.
    """

    code = "import-refused"
    exit_code = ExitCode.REFUSED


class ExportRefusedError(CwError):
    """The checkpoint can't be exported: {what}. Nothing was written.

    Fix: {fix}.
    """

    code = "export-refused"
    exit_code = ExitCode.REFUSED


class UnsupportedEntriesError(CwError):
    """{count} of the state's entries can't be {done} without running their classes' code. Nothing was {done}.

    Fix: if you can do without the listed entries, add --skip-unsupported (in Python,
    `skip_unsupported=True`). Otherwise load the state with torch, convert those entries to plain tensors,
    numbers, text, lists or dicts, and save the state again.
    """

    code = "unsupported-entries"
    exit_code = ExitCode.REFUSED


class NotConvertibleError(Exception):
    """Says what a value holds that has no counterpart in the other form. The caller knows the entry."""


def refuse_unsupported(entries: list[str], done: str) -> None:
    """Raise `UnsupportedEntriesError` if there are any entries, each given as "name: reason"."""
    if entries:
        more = (
            [f"and {len(entries) - _MAX_LISTED_ENTRIES} more"] if len(entries) > _MAX_LISTED_ENTRIES else []
        )
        raise UnsupportedEntriesError(
            count=len(entries), done=done, evidence=[*entries[:_MAX_LISTED_ENTRIES], *more]
        )


@contextmanager
def reading_file(file: object) -> Iterator[None]:
    """Turn an error about the structure of `file` into `ImportDamagedError`."""
    try:
        yield
    except MALFORMED as error:
        # Our parsers raise plain ValueErrors, whose text is meant for the user.
        what = str(error) if type(error) is ValueError else f"its structure is wrong ({type(error).__name__})"
        raise ImportDamagedError(file=file, what=what[:300]) from error
