"""The error base class and the exit codes."""

from __future__ import annotations

import errno
import inspect
import re
from collections.abc import Sequence
from enum import IntEnum
from typing import Any

from cw_snapshot.errors.handling import Blame, Retry


class ExitCode(IntEnum):
    """Exit codes of every command. Stable: scripts and schedulers branch on them."""

    OK = 0
    INTERNAL = 1
    USAGE = 2
    REFUSED = 3
    """A check refused the command before it began; the job was not touched."""
    ABORTED = 4
    """Aborted before the snapshot was complete; the job keeps running."""
    LOST = 5
    """The job keeps running, but its snapshot was lost after the pause had ended."""
    NOT_FOUND = 6
    INTEGRITY = 7
    """Stored data is damaged or is not ours, or the key is wrong."""
    UNREACHABLE = 8
    """The store does not answer."""
    NOT_PERMITTED = 9
    HARMED = 10
    """The job may be harmed. The report says how."""
    WARNINGS = 20
    """The checks passed, with warnings. Only `doctor`, `gpu-check` and the `network` commands use it."""
    FAILURES = 21
    """A check failed. Only `doctor`, `gpu-check` and the `network` commands use it."""
    AGAIN = 75
    """The job was saved and killed because its node is being reclaimed: start it again. EX_TEMPFAIL of
    sysexits.h, which schedulers know."""


EXIT_MEANING: dict[ExitCode, str] = {
    ExitCode.OK: "success",
    ExitCode.INTERNAL: "internal error",
    ExitCode.USAGE: "wrong usage",
    ExitCode.REFUSED: "refused before anything was done; the job was not touched",
    ExitCode.ABORTED: "aborted; the job keeps running",
    ExitCode.LOST: "snapshot lost after the pause; the job keeps running",
    ExitCode.NOT_FOUND: "no such job, snapshot or repository",
    ExitCode.INTEGRITY: "the data is damaged or belongs to another repository, or the key is wrong",
    ExitCode.UNREACHABLE: "the repository or the cluster store does not answer",
    ExitCode.NOT_PERMITTED: "not permitted",
    ExitCode.HARMED: "the job may be harmed; the report says how",
    ExitCode.WARNINGS: "works, with warnings",
    ExitCode.FAILURES: "something needed is missing",
    ExitCode.AGAIN: "the job was saved and ended because of a preemption notice: start the job again",
}


BLAME_BY_EXIT_CODE = {
    ExitCode.USAGE: Blame.CALLER,
    ExitCode.NOT_PERMITTED: Blame.CALLER,
    ExitCode.UNREACHABLE: Blame.STORE,
}
"""What an error class blames if it states only its exit code. `INTEGRITY` is left out: a snapshot that is
blamed gets marked as bad, which must not happen by default.
"""

_FIX = re.compile(r"^Fix:\s*", re.IGNORECASE)


class CwError(Exception):
    """Something went wrong."""

    # A subclass states cause and fix in its docstring, with the keyword arguments of its
    # constructor as `str.format` fields: the first paragraph is the message, a paragraph that
    # begins with "Fix:" the fix, anything else is for readers of the code. `evidence` are the
    # facts that led to it (pid, descriptor, path), one per line.

    code: str = "cw"
    """The stable name of this kind of error in JSON output, such as `snapshot-not-found`. Every subclass
    states its own, so that renaming the class breaks no script."""
    exit_code: ExitCode = ExitCode.INTERNAL
    retry: Retry = Retry.AFTER_FIX
    blames: Blame = Blame.UNKNOWN

    def __init_subclass__(cls) -> None:
        own_attributes = vars(cls)
        if "blames" not in own_attributes and own_attributes.get("exit_code") in BLAME_BY_EXIT_CODE:
            cls.blames = BLAME_BY_EXIT_CODE[cls.exit_code]

    def __init__(self, *, evidence: Sequence[str] = (), **fields: Any) -> None:
        paragraphs = [
            " ".join(paragraph.split())
            for paragraph in inspect.cleandoc(type(self).__doc__ or "").split("\n\n")
        ]
        fixes = [_FIX.sub("", paragraph) for paragraph in paragraphs if _FIX.match(paragraph)]
        self.fields = fields
        self.evidence = list(evidence)
        self.message = paragraphs[0].format(**fields)
        self.fix = fixes[0].format(**fields) if fixes else ""
        super().__init__(self.message)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle without calling the constructor, whose arguments differ from class to class."""
        return _bare, (type(self), self.message), _plain(vars(self))

    def __str__(self) -> str:
        lines = [self.message, *(f"  {line}" for line in self.evidence)]
        if self.fix:
            lines.append(f"Fix: {self.fix}")
        return "\n".join(lines)


def _bare(kind: type[CwError], message: str) -> CwError:
    """Create an error without running its constructor. Pickles refer to this function by its name."""
    return kind.__new__(kind, message)


def _plain(value: object) -> object:
    """Return the value with text in place of every object that might not survive pickling."""
    if isinstance(value, dict):
        return {key: _plain(member) for key, member in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(member) for member in value]
    return value if value is None or isinstance(value, str | int | float) else str(value)


class InternalError(CwError):
    """Internal error: {what}. This is a defect in cw-snapshot.

    Fix: report it; `cw-snapshot report latest` bundles the diagnostics of a take or restore.
    """

    code = "internal"


class SystemFailedError(CwError):
    """The system refused: {why}.

    Fix: correct the cause of that error from the operating system. Set CW_SNAPSHOT_TRACEBACK=1 to see where
    it happened.
    """

    code = "system-failed"

    def __init__(self, error: OSError) -> None:
        paths = [str(path) for path in (error.filename, error.filename2) if path is not None]
        super().__init__(why=error.strerror or str(error) or type(error).__name__, evidence=paths)
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            self.fix = (
                "free space on that disk, or ask root to. In the state directory, "
                "`cw-snapshot rm-job JOB` deletes the logs of an ended job."
            )


class NativePartsMissingError(CwError):
    """The native parts of cw-snapshot are not installed in {folder}, or are incomplete.

    Fix: install the wheel, bundle or package again; in a source folder, run `scripts/setup`. A source folder
    on PYTHONPATH is not enough.
    """

    code = "native-parts-missing"


class UsageError(CwError):
    """{what}"""

    code = "usage"
    exit_code = ExitCode.USAGE


class LimitError(CwError):
    """Past the limit on {name}: {found}, where {allowed} is the most.

    Fix: {fix}

    docs/reference/limits.md lists every limit under this `name`.
    """

    code = "limit"
    exit_code = ExitCode.REFUSED
    blames = Blame.CALLER

    def __init__(
        self,
        name: str,
        allowed: str,
        found: str,  # released name
        fix: str,
        retry: Retry = Retry.AFTER_FIX,
    ) -> None:
        """:param retry: `LATER` for a quota, which others use too and give back."""
        super().__init__(name=name, allowed=allowed, found=found, fix=fix)
        self.retry = retry
