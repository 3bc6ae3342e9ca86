"""Find and remove what dead takes, restores and migrations have left on this node.

A live operation is never touched: its work folder is locked as long as it lives.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.orphans import looks_like_shadow
from cw_snapshot.snapshot.kernel.work_folder import abandoned_folders, folders_in_use
from cw_snapshot.snapshot.memory.shadows.keeper import find_shadows
from cw_snapshot.snapshot.native import tool
from cw_snapshot.snapshot.network import routes
from cw_snapshot.snapshot.process.guard import JobHarmedError, repair_abandoned, roots_of

_TIMEOUT_SECONDS = 10
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Leftover:
    """One thing that a dead operation has left, with a function that removes it."""

    what: str
    evidence: str
    remove: Callable[[], None]


def recover_dead_operations(root: int | None = None) -> None:
    """Resume every job whose take died along with its guard. Cheap when there is none.

    Reports harm to other jobs on stderr immediately, because the caller may fail before it prints anything.

    :param root: pid of the root of the tree that is to be taken.
    :raises JobHarmedError: that tree may have been harmed.
    """
    for folder in abandoned_folders():
        roots = roots_of(folder)
        try:
            repair_abandoned(folder)
        except JobHarmedError as error:
            if root in roots:
                raise
            processes = ", ".join(map(str, roots))
            _log.warning(
                "warning: cleaning up for the job with root pid %s failed in %s: %s",
                processes,
                folder.name,
                error,
            )


def find_leftovers() -> list[Leftover]:
    """Return what takes, restores and migrations that died have left on this node: work folders, shadows, and
    rules that translate or drop a job's packets.
    """
    leftovers = [
        Leftover("work folder of a dead operation", str(folder), partial(repair_abandoned, folder))
        for folder in abandoned_folders()
    ]
    leftovers += [
        Leftover(
            "address translation of a migrated job that has ended", str(path), partial(routes.remove, path)
        )
        for path in routes.abandoned()
    ]
    # A new shadow has no keeper yet, and criu's tables belong to a running take or restore, so leave them all
    # alone while one runs. Check that last, because one may start during the scan.
    shadows = [pid for pid in find_shadows() if _abandoned(pid)]
    tables = _criu_tables()
    if folders_in_use():
        return leftovers
    leftovers += [Leftover("shadow without a keeper", f"pid {pid}", partial(_kill, pid)) for pid in shadows]
    leftovers += [
        Leftover(
            "nftables table that a dead criu has left, which drops packets",
            f"inet {name}",
            partial(_delete_table, name),
        )
        for name in tables
    ]
    return leftovers


def _abandoned(shadow: int) -> bool:
    """Return whether a shadow was left behind by a dead take. One that is in use is traced by cw-keeper, the
    helper process that holds it stopped.
    """
    try:
        status = procfs.status(shadow)
        is_dead = status["State"][0] in "ZX"
        if is_dead or status["TracerPid"] != "0":
            return False
        return looks_like_shadow(shadow)
    except (procfs.ProcessGoneError, PermissionError) as error:
        log_dropped(error)
        return False


def _kill(pid: int) -> None:
    with dropping(ProcessLookupError):
        pidfd = os.pidfd_open(pid)  # the pid may be reused meanwhile
        try:
            if _abandoned(pid):
                signal.pidfd_send_signal(pidfd, signal.SIGKILL)
        finally:
            os.close(pidfd)


def _criu_tables() -> list[str]:
    """Return the names of the nftables tables in this process's network namespace that criu made to block a
    job's TCP packets during a dump or restore.
    """
    try:
        listing = subprocess.run(
            [tool("nft"), "list", "tables"],
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_TIMEOUT_SECONDS,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        log_dropped(error)
        return []
    names = []
    for line in listing.stdout.splitlines():
        match line.split():
            case [_, "inet", name] if name.startswith("CRIU-"):  # a line is `table FAMILY NAME`
                names.append(name)
    return names


def _delete_table(name: str) -> None:
    subprocess.run([tool("nft"), "delete", "table", "inet", name], timeout=_TIMEOUT_SECONDS, check=False)
