"""A loop of the policy runner that outlasts the errors of its work."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.errors import CwError


async def repeat(
    failure: str,
    work: Callable[[], Awaitable[None]],
    seconds: float,
    when: Callable[[], bool],
    log: Callable[[str], None],
) -> None:
    """Run `work` with `seconds` between the rounds, until cancelled. A lasting error is logged once.

    :param failure: the words that begin the log line of an error.
    :param when: the loop idles while this returns False.
    """
    last_error_line = ""
    while True:
        if not when():
            await asyncio.sleep(1)
            continue
        try:
            await work()
            last_error_line = ""
        except Exception as error:  # the next round may work
            log_unexpected(error)
            why = [error.message, *error.evidence] if isinstance(error, CwError) else [repr(error)]
            line = " ".join([f"{failure}:", *why])
            if line != last_error_line:
                log(line)
            last_error_line = line
        await asyncio.sleep(seconds)
