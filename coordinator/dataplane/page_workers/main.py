"""The program of a page worker: it runs the one task that its parent sends.

python -I -m cw_snapshot.coordinator.dataplane.page_workers.main FD PARENT [MODULE...]

It imports the modules while it waits for its task. A worker ignores SIGINT, SIGTERM and SIGHUP.
"""

from __future__ import annotations

import ctypes
import importlib
import os
import signal
import sys
from collections.abc import Iterable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NoReturn

from cw_snapshot._system.libc import LIBC
from cw_snapshot.coordinator.dataplane.page_workers.messages import (
    Assignment,
    ParentLink,
    TaskDone,
    TaskFailed,
)
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps
from cw_snapshot.coordinator.host.signals import ignore_signals
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.errors import CwError, InternalError

_PR_SET_PDEATHSIG = 1


def main(fd: int, parent_pid: int, modules: Iterable[str]) -> NoReturn:
    """Run the task that the parent sends on the socket `fd`, report its result, and exit."""
    LIBC.prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    if os.getppid() != parent_pid:  # the parent died before the prctl, so no signal will come
        os._exit(1)
    ignore_signals()  # the parent decides what they mean
    Path("/proc/self/comm").write_text("cw-pages")
    forbid_core_dumps()
    set_up_logging("page-worker")
    for name in modules:
        with suppress(ImportError):  # the task reports it
            importlib.import_module(name)

    connection = Connection(fd)
    parent = ParentLink(connection)
    last_message: TaskDone[object] | TaskFailed
    try:
        assignment: Assignment = connection.recv()
        parent.receive_descriptors(assignment.descriptors)
        os.environ.update(assignment.variables)
        last_message = TaskDone(assignment.task.run(parent))
    except (CwError, OSError) as error:
        last_message = TaskFailed(error)
    except Exception as error:  # it might not survive pickling
        log_unexpected(error)
        last_message = TaskFailed(InternalError(what=f"{type(error).__name__}: {error}"))
    with suppress(OSError):
        parent.tell(last_message)
    os._exit(0)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
