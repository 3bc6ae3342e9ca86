"""Run the drill as pid 1 of new pid and mount namespaces, so that its exit kills all that it has started."""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from typing import NoReturn

from cw_snapshot._system.libc import LIBC
from cw_snapshot.coordinator.admin.drill.isolation import NotIsolatedError
from cw_snapshot.coordinator.host.signals import INTERRUPTING
from cw_snapshot.errors import UsageError
from cw_snapshot.snapshot.native import tool

_CLONE_NEWPID = 0x20000000
_PR_SET_PDEATHSIG = 1


def run_isolated(command: Sequence[str]) -> NoReturn:
    """Run a command, pass on the signals that interrupt it, and exit with its status.

    `unshare --fork` can't do this: it ignores SIGINT and SIGTERM while it waits.

    The command must unblock those signals, as `interruptible` does. Until then they stay pending, whereas the
    kernel would drop an unblocked signal for which a pid 1 has no handler (pid_namespaces(7)).
    """
    unshare = tool("unshare")
    if LIBC.unshare(_CLONE_NEWPID):
        raise NotIsolatedError(why=f"no pid namespace can be made: {os.strerror(ctypes.get_errno())}")
    signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPTING)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard the child's status
    child = os.fork()
    if child == 0:
        LIBC.prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        try:
            os.execvp(unshare, [unshare, "--mount", "--propagation=private", "--mount-proc", "--", *command])
        except OSError as error:  # the child reports it, in the command's place
            raise UsageError(what=f"{unshare} can't be started: {error.strerror}") from error

    def pass_on(number: int, _frame: object) -> None:
        with suppress(ProcessLookupError):
            os.kill(child, number)

    for number in INTERRUPTING:
        signal.signal(number, pass_on)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, INTERRUPTING)
    _, wait_status = os.waitpid(child, 0)
    exit_code = os.waitstatus_to_exitcode(wait_status)
    os._exit(exit_code if exit_code >= 0 else 128 - exit_code)
