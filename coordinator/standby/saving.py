"""A standby's notice: take its job and end it, within the grace period."""

from __future__ import annotations

import signal
import time

from cw_snapshot.coordinator.lead.finding import site_of
from cw_snapshot.coordinator.lead.requests import TakeRequest
from cw_snapshot.coordinator.lead.site import Quiet
from cw_snapshot.coordinator.lead.take import take
from cw_snapshot.coordinator.opening import open_repository
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.resume.notice import Notice
from cw_snapshot.coordinator.standby.caller import Caller
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import label, together
from cw_snapshot.snapshot.kernel import procfs


def save(caller: Caller) -> None:
    """Returns when the job has ended, or can't be saved."""
    if not _runs(caller):
        return
    try:
        if caller.request.tree == 0:
            Notice(signal.SIGTERM, caller.request.grace, caller.tell).insist(lambda: _take(caller))
        else:
            _ask_lead(caller)
    except CwError as error:
        caller.tell(f"the job could not be saved: {error}")


def _runs(caller: Caller) -> bool:
    view = caller.own_tree()
    try:
        return view is not None and view.runs and not procfs.has_ended(view.record.root_pid)
    except procfs.ProcessGoneError:
        return False


def _take(caller: Caller) -> None:
    if not _runs(caller):  # a policy's take was quicker
        return
    request, settings = TakeRequest(caller.job, stop=True, gpu=caller.request.gpu), caller.settings
    report = take(request, site_of(request, caller.records, settings), open_repository(settings), Quiet())
    for finding in together(report.findings):
        caller.tell(f"{label(finding)}: {finding}")
    for line in report.notes:
        caller.tell(f"warning: {line}")
    caller.tell(f"saved as {report.snapshot}")


def _ask_lead(caller: Caller) -> None:
    """All containers may get their notice at once, so only one leads the take."""
    from cw_snapshot.coordinator.standby.peers import pass_notice  # gRPC is slow to import

    deadline = time.monotonic() + caller.request.grace.total_seconds()
    pass_notice(caller)
    while _runs(caller):
        # A signal must not end a tree whose take is under way.
        if time.monotonic() > deadline and not caller.is_busy():
            caller.tell("the job was not saved within --grace; the log of container 0 says why")
            return
        time.sleep(deadlines.LOOK.total_seconds())
