"""Handles a standby's `ended` request, which it sends when its job has exited."""

from __future__ import annotations

import os
import time
from pathlib import Path

from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.records.jobs.standbys import SAVED
from cw_snapshot.coordinator.standby.client import StandbyClient, send
from cw_snapshot.coordinator.state import write_json
from cw_snapshot.errors import ExitCode


def handle_ended(caller: StandbyClient) -> None:
    """Record the exit status of a standby's job, and tell the standby whether the job ended because a take
    saved and stopped it.
    """
    if (view := caller.own_tree()) is None:
        return
    status, wait_status = Path(view.record.status), caller.request.number
    if view.record.init == caller.peer.pid:  # otherwise its cw-init has done this
        number = os.WTERMSIG(wait_status)
        code = 128 + number if number else os.WEXITSTATUS(wait_status)
        write_json(status, {"exit_code": code, "signal": number, "ended": int(time.time())})
    if status.with_name(SAVED).exists():
        caller.log(f"{caller.job} was saved and ended; start the container again to resume it")
        send(caller.connection, f"exit {ExitCode.AGAIN:d}")
        return
    # A take may still be reading shadows, which would die with the container.
    while caller.is_busy():
        time.sleep(deadlines.POLL.total_seconds())
