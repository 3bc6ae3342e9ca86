"""Repeat a take or migration that has stopped the job while bytes were passing through one of its terminals.

Those bytes can't be dumped, and a job that waits for them would hang after its restore.
"""

from __future__ import annotations

from collections.abc import Iterable

from cw_snapshot.coordinator.operations.retry import ATTEMPTS, Attempt
from cw_snapshot.coordinator.protocol.messages.take import DumpResult
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry


class TerminalInUseError(CwError):
    """A terminal (tty) of the job had input that the job had not read yet.

    Fix: try again when the job has read that input. A restored job would miss it, and might wait for ever.
    If the job never reads it, take the job without --stop, and then end it with `cw-snapshot stop`.
    """

    code = "terminal-in-use"
    exit_code = ExitCode.ABORTED
    retry = Retry.AT_ONCE
    blames = Blame.JOB


def repeat_if_unread(dumps: Iterable[DumpResult], attempt: Attempt, *, gpu: bool, ends_job: bool) -> None:
    """Abort this attempt with :class:`TerminalInUseError` if a dump lacks a terminal's bytes.

    If another attempt is not worth its pause, the operation goes on instead, and warns. That is so in the
    last attempt; with GPUs, whose pause is long; and if an earlier attempt found unread bytes too. The job
    may never read those, like keys that somebody has typed into a training's window.

    :param ends_job: only the dump would be left of the tree, so the operation must never go on.
    """
    terminals = [terminal for dump in dumps for terminal in dump["unread_terminals"]]
    repeated = any(earlier["code"] == TerminalInUseError.code for earlier in attempt.earlier)
    is_last = len(attempt.earlier) + 1 == ATTEMPTS
    is_worth_repeating = not (gpu or repeated or is_last)
    if terminals and (is_worth_repeating or ends_job):
        error = TerminalInUseError(evidence=terminals)
        if gpu:
            error.retry = Retry.AFTER_FIX
        raise error
