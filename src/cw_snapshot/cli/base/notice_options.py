"""`--on-signal` and `--notice-period`, for commands that wait for a preemption notice."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from cw_snapshot.cli.base.command import note
from cw_snapshot.coordinator.recovery.resume.preemption import PreemptionNotice
from cw_snapshot.errors import UsageError

_GRACE = "30s"


def notice_options(what: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Add --on-signal, with `what` as its help, and --notice-period."""

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        function = click.option(
            "--notice-period",
            "grace",
            metavar="DURATION",
            help="With --on-signal: the time from the signal until the node is preempted (default: "
            f"{_GRACE}).",
        )(function)
        return click.option("--on-signal", metavar="NAME", help=what)(function)

    return decorate


def notice_of(name: str | None, grace: str | None) -> PreemptionNotice | None:
    """Build a `PreemptionNotice` from --on-signal and --notice-period, and start listening for its signal."""
    if name is None:
        if grace is not None:
            raise UsageError(what="--notice-period needs --on-signal")
        return None
    notice = PreemptionNotice.parse(name, grace or _GRACE, note)
    notice.listen()
    return notice
