"""The criu session that dumps one tree: starting criu, answering its callbacks, keeping it waiting while we
copy pages, and aborting it.

Our plugin, a library inside criu, forks the shadows as criu exits. If we still have pages to copy then, it
*holds* the tasks: it keeps them stopped, tells us so on the socket `hold`, and waits there for our answer.
"""

from __future__ import annotations

import os
import select
import socket
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path

from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.criu.options import dump_environment, dump_options
from cw_snapshot.snapshot.criu.session import (
    CriuCallback,
    CriuDiedError,
    CriuSession,
    CriuTimeoutError,
    start_criu,
)
from cw_snapshot.snapshot.files.special.deleted_links import LINKS_FILE
from cw_snapshot.snapshot.images.edits import daemon_caches
from cw_snapshot.snapshot.kernel.tree import TreeProcess
from cw_snapshot.snapshot.native import plugin_path
from cw_snapshot.snapshot.take.held_namespaces import HeldNamespaces

_TASKS_HELD = b"H"
"""From our criu plugin: it keeps the tasks stopped, and we may copy pages."""
_GO = b"G"
"""To our criu plugin: it may release the tasks."""


class DumpSession:
    """Drives one criu dump from callback to callback. Between two steps, criu waits for us.

    The steps are :meth:`wait_ready`, :meth:`freeze`, :meth:`dump` and :meth:`make_shadows`, in that order.
    Each may raise CriuFailedError, CriuDiedError or CriuTimeoutError.

    :param session: a criu that has been asked for a dump.
    :param hold: our end of the socket on which our criu plugin waits, with the tasks still stopped, while we
        copy the pages of processes that got no shadow.
    """

    def __init__(self, session: CriuSession, hold: socket.socket) -> None:
        self._session = session
        self._hold = hold
        self._may_have_attached = False

    @classmethod
    def start(
        cls,
        root: TreeProcess,
        criu: Criu,
        namespaces: HeldNamespaces,
        folder: Path,
        *,
        journal: int,
        flags: int,
        log_level: int,
        started: Callable[[int], None],
    ) -> DumpSession:
        """Start criu in the tree's namespaces and request a dump. The job is untouched until :meth:`freeze`.

        :param folder: where criu writes its images and log.
        :param journal: descriptor of the file in which our criu plugin records its steps in making the
            shadows.
        :param flags: descriptor of the table of the flags of the job's memory mappings, which we share with
            our criu plugin.
        :param started: called with the pid of criu's process group before criu gets the request.
        """
        hold, plugin_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with plugin_end, ExitStack() as always, ExitStack() as on_error:
            on_error.enter_context(hold)
            images_fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            always.callback(os.close, images_fd)
            links = os.open(folder / LINKS_FILE, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
            always.callback(os.close, links)
            session = start_criu(
                namespaces.command(criu, plugin_path()),
                environment=namespaces.environment(folder)
                | dump_environment(
                    journal=journal, flags=flags, hold=plugin_end.fileno(), links=links, images=images_fd
                ),
                pass_fds=[images_fd, journal, flags, plugin_end.fileno(), links],
                what="dump the job",
                log=folder / "dump.log",
            )
            started(session.pid)
            options = dump_options(root, images_fd, log_level=log_level)
            options.external.extend(daemon_caches.external(folder))
            namespaces.complete_options(options)
            session.request("DUMP", options)
            on_error.pop_all()
        return cls(session, hold)

    @property
    def pid(self) -> int:
        """The pid of the leader of criu's process group."""
        return self._session.pid

    @property
    def sockets(self) -> tuple[int, int]:
        """Our descriptors of the two sockets on which criu waits for our answers: the one to our criu plugin,
        and criu's RPC socket.
        """
        return self._hold.fileno(), self._session.fileno()

    @property
    def died(self) -> bool:
        """Whether criu exited without a final response or had to be killed."""
        return self._session.died

    def wait_ready(self, limit: timedelta) -> None:
        """Wait until criu has started and reaches its `pre-dump` callback."""
        self._session.run_until("pre-dump", limit)

    def freeze(self, limit: timedelta) -> None:
        """Let criu attach to every thread of the tree with ptrace. It dumps nothing yet."""
        self._may_have_attached = True
        self._session.answer(True)
        self._session.run_until("query-ext-files", limit)

    def dump(self, limit: timedelta) -> None:
        """Let criu write the skeleton. criu then waits at its `post-dump` callback, and keeps the job's
        threads stopped.
        """
        self._session.answer(True)
        self._session.run_until("post-dump", limit)

    def make_shadows(self, time_left: Callable[[], timedelta], copy_held: Callable[[], None]) -> None:
        """Answer criu's `post-dump` callback, so that our plugin forks the shadows as criu exits, and wait
        for criu to finish.

        :param time_left: returns the limit for the next wait.
        :param copy_held: called if a process got no shadow. criu holds the tasks until it returns.
        """
        if self.accept(time_left):
            copy_held()
            self.release(time_left)

    def accept(self, time_left: Callable[[], timedelta]) -> bool:
        """Answer criu's `post-dump` callback, so that our plugin forks the shadows. Return True if the plugin
        keeps the tasks stopped for us to copy pages, False if criu has finished.
        """
        self._session.answer(True)
        return self._wait_for_hold_or_exit(time_left)

    def release(self, time_left: Callable[[], timedelta]) -> None:
        """Tell our criu plugin, which has kept the tasks stopped while we copied pages, to release them, and
        wait for criu to finish.
        """
        try:
            self._hold.send(_GO)
        except OSError:
            self._wait_for_hold_or_exit(time_left)  # raises if criu has died, and did not merely stop waiting
            raise
        self._wait_for_hold_or_exit(time_left)

    def _wait_for_hold_or_exit(self, time_left: Callable[[], timedelta]) -> bool:
        """Return True when our plugin says that it holds the tasks, or False when criu has finished."""
        session = self._session
        hold = self._hold
        sources: list[socket.socket | CriuSession] = [hold, session]
        while True:
            limit = time_left()
            ready, _, _ = select.select(sources, [], [], limit.total_seconds())
            if not ready:
                raise CriuTimeoutError(stage="the shadows", seconds=limit.total_seconds())
            if hold in ready:
                if hold.recv(1) == _TASKS_HELD:
                    return True
                sources.remove(hold)
                continue
            event = session.next("the shadows", limit)
            if not isinstance(event, CriuCallback):
                break
            session.answer(True)
        if not event.success:
            raise session.failure(event)
        return False

    def abort(self, limit: timedelta, refuse: Callable[[], None]) -> None:
        """Make criu undo its changes to the job's processes and exit.

        :param limit: criu is killed after this time, which may harm the job.
        :param refuse: called before we kill criu; it raises if the guard is already cleaning up in our place.
        :raises CriuDiedError: criu died or had to be killed, after :meth:`freeze`.
        """
        with suppress(OSError):
            self._hold.shutdown(socket.SHUT_WR)  # our plugin may be waiting there
        try:
            self._session.abort(limit)
            self._session.close()
        except CwError as error:
            refuse()
            self._session.kill()
            # Before it attaches, criu can't harm the job. It may have died with the job, and an error about
            # criu would hide that cause.
            if self._may_have_attached:
                death = error if isinstance(error, CriuDiedError) else self._session.mark_dead()
                raise death from error

    def close(self) -> None:
        """Close our sockets to criu and to our plugin in it, and reap criu."""
        self._hold.close()  # first: criu can't exit while the plugin waits here
        self._session.close()
