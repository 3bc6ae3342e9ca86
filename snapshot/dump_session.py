"""The criu that dumps one tree: started in its namespaces, with our library and its descriptors; given up."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.criu.options import dump_environment, dump_options
from cw_snapshot.snapshot.criu.session import CriuDiedError, CriuSession, start_criu
from cw_snapshot.snapshot.entering import Entrance
from cw_snapshot.snapshot.files.linked import NOTES
from cw_snapshot.snapshot.kernel.tree import Member
from cw_snapshot.snapshot.native import plugin_path


def start_dump(
    root: Member,
    criu: Criu,
    way: Entrance,
    folder: Path,
    *,
    journal: int,
    flags: int,
    hold: socket.socket,
    log_level: int,
    started: Callable[[int], None],
) -> CriuSession:
    """Start criu and ask it for a dump; it does nothing to the job before its first callback is answered.

    :param folder: where its images and log go.
    :param journal: descriptor of the shadow journal.
    :param flags: descriptor of the table of mapping flags.
    :param hold: the plugin's end of the hold socket.
    :param started: told the pid of criu's process group before criu is asked for anything.
    """
    images_fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    links = -1
    try:
        links = os.open(folder / NOTES, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        session = start_criu(
            way.command(criu, plugin_path()),
            environment=way.environment(folder)
            | dump_environment(journal=journal, flags=flags, hold=hold.fileno(), links=links),
            pass_fds=[images_fd, journal, flags, hold.fileno(), links],
            what="dump the job",
            log=folder / "dump.log",
        )
        started(session.pid)
        session.request("DUMP", dump_options(root, images_fd, log_level=log_level))
        return session
    finally:
        os.close(images_fd)
        if links >= 0:
            os.close(links)


def give_up_dump(session: CriuSession, limit: timedelta, refuse: Callable[[], None]) -> None:
    """Have criu undo its dump and end.

    :param limit: after it criu is killed, which may harm the job.
    :param refuse: raises when criu gives up in other hands than ours.
    :raises CriuDiedError: it died, or had to be killed.
    """
    try:
        session.give_up(limit)
        session.close()
    except CwError as error:
        refuse()
        session.kill()
        raise error if isinstance(error, CriuDiedError) else session.death() from error
