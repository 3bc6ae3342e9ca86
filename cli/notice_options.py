"""`--on-signal` and `--grace`: of commands that wait until a node will be taken away."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from cw_snapshot.cli.command import note
from cw_snapshot.coordinator.resume.notice import Notice
from cw_snapshot.errors import UsageError

_GRACE = "30s"


def notice_options(what: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """The options; `what` is done when the signal comes."""

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        function = click.option(
            "--grace",
            metavar="DURATION",
            help=f"With --on-signal: the time from the signal until the node is taken away ({_GRACE}).",
        )(function)
        return click.option("--on-signal", metavar="NAME", help=what)(function)

    return decorate


def notice_of(name: str | None, grace: str | None) -> Notice | None:
    """What they ask for. From now on the signal is listened to."""
    if name is None:
        if grace is not None:
            raise UsageError(what="--grace is what --on-signal leaves; give that too")
        return None
    notice = Notice.parse(name, grace or _GRACE, note)
    notice.listen()
    return notice
