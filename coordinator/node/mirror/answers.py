"""The agent's part in the mirror: it sets up a job's folder, keeps its process running, and deletes both.

A job's slots are deleted:

- at once if it is stopped (also by `take --stop`), migrates off the node, or begins a new incarnation there.
  Slots that a rescue has taken go only if it is stopped;
- within 2 s if it exits with status 0;
- 15 minutes after it last ran on the node, if it fails or its command is killed. Taken slots then go after an
  hour.
"""

from __future__ import annotations

import fcntl
import logging
import os
import secrets
import shutil
import socket
import threading
import time
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path

from cw_snapshot._system.launcher import NULL, HelperMode, HelperProcess, python_module
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.logs.setup import log_variables
from cw_snapshot.coordinator.node.mirror import folders
from cw_snapshot.coordinator.node.mirror.live_files import (
    HOLDER,
    LINKS,
    LOG,
    ORDER,
    MirrorSettings,
    process_runs,
)
from cw_snapshot.coordinator.protocol.keyed_server import listen_everywhere
from cw_snapshot.coordinator.protocol.messages import mirror as messages
from cw_snapshot.coordinator.protocol.messages.topics import NoAnswer
from cw_snapshot.coordinator.records.directory import make_private_dir, read_json, write_json
from cw_snapshot.coordinator.records.jobs.local import JobState, check_name, tree_stores
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.contents import on_tmpfs
from cw_snapshot.snapshot.kernel.procfs import meminfo
from cw_snapshot.snapshot.network.translation import old_addresses
from cw_snapshot.storage.backends.schemes import STORE_VARIABLES

_PROCESS = "cw_snapshot.coordinator.node.mirror.process"
_SHARED_MEMORY = Path("/dev/shm")
_SECRET_VARIABLES = ("CW_SNAPSHOT_", *STORE_VARIABLES)
_RAN = "ran"
"""A file that marks a live folder whose job has been seen running."""
_TEND_EVERY = timedelta(seconds=2)
_LIVE_FOR = timedelta(minutes=15)
"""How long slots outlast the job's trees here. Survivors on other nodes wait 9 minutes for a rescue."""
_TAKEN_FOR = timedelta(hours=1)
"""How long the job's whole folder outlasts its trees, with the slots that rescues have taken."""
_folders_lock = threading.Lock()
_tended: set[Path] = set()


def open_mirror(
    node: str, settings: Settings, question: messages.OpenMirrorQuestion
) -> messages.OpenMirrorAnswer:
    """Start the job's mirror here, and return the port and secret key to which another node sends versions.

    An existing mirror is reused if it has the same `budget` of bytes and the same `placement`. That string
    changes with a new incarnation, and when this node runs or holds other ranks.
    """
    state_dir = settings.state_dir
    job = check_name("job id", question["job"])
    with _folders_lock:
        live = folders.live_folder(state_dir, job)
        mirror: MirrorSettings | None = read_json(live / ORDER) if live else None
        wanted = (question["placement"], question["budget"])
        same_settings = mirror and (mirror["placement"], mirror["budget"]) == wanted
        is_reusable = live and same_settings and _revive(state_dir, live)
        if not is_reusable:
            folders.drop_live(state_dir, job)
            parent = _memory_parent(settings)
            folders.remove_orphans(node, parent)
            folder = make_private_dir(folders.make_memory_folder(state_dir, node, parent) / job)
            live = make_private_dir(folder / f"live-{secrets.token_hex(8)}")
            with listen_everywhere() as listener:
                access = messages.MirrorPort(port=listener.getsockname()[1], key=secrets.token_hex(32))
                mirror = {**question, **access}
                write_json(live / ORDER, mirror, durable=False)
                _spawn(state_dir, live, listener)
    keep_tending(state_dir)
    assert live is not None and mirror is not None
    return {"port": mirror["port"], "key": mirror["key"], "capacity": _capacity(live.parent)}


def _capacity(folder: Path) -> int:
    memory = meminfo()["MemTotal"]
    file_system = os.statvfs(folder)
    size = file_system.f_blocks * file_system.f_frsize  # 0 for a tmpfs without a limit
    return min(memory, size) if size else memory


def set_holder(_node: str, settings: Settings, question: messages.HolderQuestion) -> NoAnswer:
    old_addresses.exempt_port(question["holder"]["port"])
    live = folders.live_folder(settings.state_dir, question["job"])
    if live:
        write_json(live / HOLDER, question["holder"], durable=False)
    return {}


def close_mirror(_node: str, settings: Settings, question: messages.CloseMirrorQuestion) -> NoAnswer:
    with _folders_lock:
        folders.drop_live(settings.state_dir, question["job"])
        if question["for_good"]:
            folders.drop_taken(settings.state_dir, question["job"])
    return {}


def _memory_parent(settings: Settings) -> Path:
    return settings.cache_dir if settings.cache_dir and on_tmpfs(settings.cache_dir) else _SHARED_MEMORY


def _revive(state_dir: Path, live: Path) -> bool:
    """Start a folder's process again if it has died, on the port that the other node knows. Return whether it
    runs.
    """
    with suppress(OSError):
        if not process_runs(live):
            mirror: MirrorSettings | None = read_json(live / ORDER)
            if mirror:
                with listen_everywhere(mirror["port"]) as listener:
                    _spawn(state_dir, live, listener)
        return process_runs(live)
    return False


def _spawn(state_dir: Path, live: Path, listener: socket.socket) -> None:
    (live / LINKS).unlink(missing_ok=True)
    with ExitStack() as opened:
        # The process inherits this lock, by which `process_runs` knows that it lives.
        lock = os.open(live, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        opened.callback(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX)
        process = HelperProcess(
            "mirror",
            python_module(_PROCESS, state_dir.absolute(), live, listener.fileno()),
            HelperMode.DAEMON,
            stdio=(NULL, NULL, opened.enter_context((live / LOG).open("wb"))),
            fds=[lock, listener.fileno()],
            env={name: value for name, value in os.environ.items() if not name.startswith(_SECRET_VARIABLES)}
            | log_variables(),
        )
    process.reap_in_background()


def keep_tending(state_dir: Path) -> None:
    """Call :func:`tend` in the background from now on, unless this agent does already."""

    def run() -> None:
        while True:
            try:
                tend(state_dir, time.time())
            except OSError as error:
                logging.getLogger(__name__).warning("warning: the mirror's slots can't be checked: %s", error)
            time.sleep(_TEND_EVERY.total_seconds())

    with _folders_lock:
        if state_dir not in _tended:
            _tended.add(state_dir)
            threading.Thread(target=run, name="mirrors", daemon=True).start()


def tend(state_dir: Path, now: float) -> None:
    """Start the processes that have died, and delete the slots of jobs that have ended or left this node."""
    with _folders_lock:
        memory_folder = folders.memory_folder(state_dir)
        if not memory_folder:
            return
        job_folders = list(memory_folder.glob("[!.]*"))
        for folder in job_folders:
            with suppress(CwError, FileNotFoundError):  # a damaged record; a rescue takes the slots
                _tend_job(state_dir, folder, now)
        if not any(folder.exists() for folder in job_folders):
            folders.remove_memory_folder(state_dir)


def _tend_job(state_dir: Path, folder: Path, now: float) -> None:
    """Revive or delete one job's mirror.

    The folder's time of modification says when the job was last seen running, or was last rescued.
    """
    job = folder.name
    trees = [store.find(job) for store in tree_stores(state_dir).values() if store.knows(job)]
    live = folders.live_folder(state_dir, job)
    since_last_run = timedelta(seconds=now - folder.stat().st_mtime)
    if any(tree.runs for tree in trees):
        os.utime(folder, (now, now))
        if live:
            (live / _RAN).touch()
    elif since_last_run > _TAKEN_FOR:
        shutil.rmtree(folder)
        return
    elif live:
        # A tree that has failed may yet be rescued from these slots, and so may the node that they hold.
        newest = max(trees, key=lambda tree: tree.record.started, default=None)
        has_finished = False
        if newest and newest.state is JobState.ENDED:
            has_finished = not (newest.exit_code or newest.signal)
        # Without the mark, the finished tree may be from before this mirror was set up.
        is_obsolete = since_last_run > _LIVE_FOR or (has_finished and (live / _RAN).exists())
        if is_obsolete:
            folders.drop_live(state_dir, job)
    if live:
        _revive(state_dir, live)
    if not any(folder.iterdir()):
        folder.rmdir()
