"""Starting a page worker, answering it, and ending it.

A worker is a new program and not a fork, because its parent has threads, and descriptors such as locks and
the guard's pipe that must close when the parent dies. It inherits only those that it is given.

With an AWS role, each worker fetches its own credentials, and the workers of all nodes do so in the same
second. The parent has shown that the store's address works. So a worker retries that fetch, and its first
request, for as long as the address's option `patience` allows. Only in a restore from the nodes' caches does
a worker give up after 10 s.

The repository's keys, and the `AWS_*`, `AZURE_*` and `GOOGLE_*` variables, reach a worker through its socket.
A worker's core dumps are off.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Self, TypeVar, cast

from cw_snapshot._system.launcher import (
    INHERIT,
    NULL,
    HelperMode,
    HelperProcess,
    helper_socket,
    python_module,
)
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.page_workers.messages import (
    Assignment,
    TaskDone,
    TaskFailed,
    WorkerTask,
)
from cw_snapshot.coordinator.host.logs.setup import log_variables
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.backends.schemes import STORE_VARIABLES

T = TypeVar("T")

MOST_THREADS = 8
"""The most threads of a worker that hash and compress, or decode. More would wait for its GIL."""
PROCESS_BYTES = 96 << 20
"""The memory of a worker without its buffers: Python, numpy and an S3 client."""
LEAST_SHARE = 256 << 20
"""The least memory for which a worker is started."""
STATUS_SECONDS = 0.1
"""How often a worker reports its progress, and its parent checks whether it is still needed."""
_DEFAULT_SIZE = 2 << 30
"""The least size of a stream that gets a worker, unless `page_worker_size` is set. Starting a worker costs up
to a second of CPU time, about as much as storing half of this.
"""
_PROGRAM = "cw_snapshot.coordinator.dataplane.page_workers.main"
_EXIT_SECONDS = 1.0


class PageWorkerDiedError(CwError):
    """The worker process for {stream} (pid {pid}) {how}.

    Fix: if the kernel's log shows that the worker ran out of memory, lower `--limit-memory`. Otherwise try
    again; the setting `page_worker_size: 0` turns these worker processes off.
    """

    code = "page-worker-died"
    exit_code = ExitCode.ABORTED


def needs_worker(nbytes: int, settings: Settings) -> bool:
    """Return whether a stream of this size is worth a process of its own."""
    if settings.page_worker_size is None:
        return settings.threads > MOST_THREADS and nbytes >= _DEFAULT_SIZE
    return 0 < settings.page_worker_size <= nbytes


class PageWorker:
    """One worker process. Use it as a context manager. The kernel kills the worker when the thread that
    created it ends. It has no keys or credentials until :meth:`run`.

    :param stream: what it works on, for errors.
    :param descriptors: those that it inherits.
    :param modules: what it imports while it waits for its task.
    :raises OSError: no process can be started.
    """

    def __init__(self, stream: str, descriptors: Collection[int] = (), modules: Collection[str] = ()) -> None:
        from multiprocessing.connection import Connection  # most takes have no worker

        self._stream = stream
        # Keep secrets out of the worker's environment. It gets the store's credentials with its task.
        environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith((*STORE_VARIABLES, "CW_SNAPSHOT_PASS"))
        }
        with helper_socket() as (parent_end, worker_fd):
            self._process = HelperProcess(
                "page worker",
                python_module(_PROGRAM, worker_fd, os.getpid(), *modules),
                HelperMode.SESSION,  # for a priority of its own
                stdio=(NULL, NULL, INHERIT),
                fds=[worker_fd, *descriptors],
                env={**environment, **log_variables(), "OPENBLAS_NUM_THREADS": "1"},
            )
            self._connection = Connection(parent_end.detach())

    def run(
        self,
        task: WorkerTask[T],
        handle: Callable[[object], object],
        check: Callable[[], None],
        descriptors: Collection[int] = (),
    ) -> T:
        """Have the worker run `task`, and return its result or raise its error.

        :param handle: gets each of the task's messages, and returns the answer; None if it expects none.
        :param check: called often; raises if the work is no longer needed.
        :param descriptors: those of the task that were opened after the worker's start.
        :raises PageWorkerDiedError: the worker has ended without a result.
        """
        variables = {name: value for name, value in os.environ.items() if name.startswith(STORE_VARIABLES)}
        self._send(Assignment(task, variables, tuple(descriptors)))
        with suppress(ConnectionError), socket.socket(fileno=os.dup(self._connection.fileno())) as link:
            for fd in descriptors:
                socket.send_fds(link, [b"\0"], [fd])
        while True:
            check()
            if not self._connection.poll(STATUS_SECONDS):
                continue
            try:
                message = self._connection.recv()
            except (EOFError, OSError):
                raise self._death() from None
            if isinstance(message, TaskDone):
                return cast(T, message.result)
            if isinstance(message, TaskFailed):
                raise message.error
            answer = handle(message)
            if answer is not None:
                self._send(answer)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill the worker, and wait for its end. Idempotent."""
        self._process.end()
        self._connection.close()

    def _send(self, message: object) -> None:
        with suppress(OSError):  # it has ended, and reading tells why
            self._connection.send(message)

    def _death(self) -> PageWorkerDiedError:
        how = "stopped answering"
        with suppress(subprocess.TimeoutExpired):
            status = self._process.wait(_EXIT_SECONDS)
            if status < 0:
                how = f"was killed by signal {-status} ({signal.strsignal(-status)})"
            else:
                how = f"exited with status {status}"
        return PageWorkerDiedError(stream=self._stream, pid=self._process.pid, how=how)
