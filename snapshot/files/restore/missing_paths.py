"""Recreates, before a restore, the folders and FIFOs that criu needs and that vanished with the job.

We recreate only what the job evidently created itself, and only in /tmp, /run, /dev/shm and its TMPDIR. If
anything else is missing, the restore is refused before any process is created.

A `place` is the take's record of one such path, or of a unix socket's (:class:`RequiredPath`). It is
`volatile` if it lies in those temporary folders, and `made` if the take found that it may be recreated. Its
`need` is its type, where ABOVE means a folder that the job does not hold itself, such as a socket's parent.
"""

from __future__ import annotations

import errno
import os
import secrets
import stat
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from cw_snapshot._system.libc import rename_if_absent
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.change_notes import FileChangeNote
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision
from cw_snapshot.snapshot.files.take.required_paths import PathKind, RequiredPath
from cw_snapshot.snapshot.kernel.access.credentials import set_owner_and_mode
from cw_snapshot.snapshot.kernel.access.roots import Root, pid_inside
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, open_path, resolve, stat_path
from cw_snapshot.snapshot.network.socket_peers import unix_listeners
from cw_snapshot.snapshot.reasons import with_advice

_SUN_PATH = 108
"""The size of a unix socket's path buffer (unix(7))."""
_KINDS = {
    PathKind.FOLDER: (stat.S_ISDIR, "directory"),
    PathKind.ABOVE: (stat.S_ISDIR, "directory"),
    PathKind.FIFO: (stat.S_ISFIFO, "FIFO"),
    PathKind.SOCKET: (stat.S_ISSOCK, "socket"),
}


def decide(place: RequiredPath, mode: int | None, *, busy: bool = False) -> tuple[FileAction, str]:
    """Decide whether a folder, FIFO or socket path that criu needs is usable, must be recreated, or blocks
    the restore. Returns the action and the reason.

    :param mode: the mode of what is there now; None if nothing is.
    :param busy: a process listens on a unix socket at that path.
    """
    has_right_type, kind = _KINDS[place.need]
    if mode is None:
        if place.need is PathKind.SOCKET:  # criu binds it
            return FileAction.USE, ""
        if place.volatile and place.made:
            return FileAction.CREATE, f"it is gone{_lost_entries_text(place)}"
        return FileAction.REFUSE, f"the {kind} does not exist{_lost_entries_text(place)}"
    if not has_right_type(mode):
        return FileAction.REFUSE, f"the path is not a {kind} now"
    if busy:
        return FileAction.REFUSE, with_advice("a process outside this job listens there", "kill that process")
    return FileAction.USE, ""


def _lost_entries_text(place: RequiredPath) -> str:
    return f", and {place.entries} file(s) that it had are not in the snapshot" if place.entries else ""


def decide_all(
    places: Iterable[RequiredPath], root: Root = ROOT, owner: int = 0, *, is_occupied: bool = False
) -> list[FileDecision]:
    """Decide for each folder, FIFO and socket path that criu needs whether it is usable, must be recreated,
    or blocks the restore. Nothing is changed.

    :param owner: the uid of the job's owner. A path may belong to this uid even if it was another user's at
        the snapshot, because an earlier restore may have recreated it.
    :param is_occupied: as in `RestartSetting`.
    """
    listeners = set() if is_occupied else unix_listeners(pid_inside(root))
    decisions = []
    for place in places:
        try:
            path_stat = stat_path(place.path, root)
            act, why = decide(place, path_stat.st_mode, busy=place.path in listeners)
            # Another user may have created this name since, as anybody can in /tmp.
            is_owner_recorded = place.mode != 0
            if is_owner_recorded and path_stat.st_uid not in (0, place.uid, owner):
                act = FileAction.REFUSE
                why = f"the path belongs to uid {path_stat.st_uid}, and belonged to uid {place.uid}"
        except FileNotFoundError:
            act, why = decide(place, None)
        except OSError as error:
            act = FileAction.REFUSE
            why = f"the path can't be opened: {error.strerror}"
        decisions.append(FileDecision(_as_file(place), act, why))
    return decisions


def to_create(place: RequiredPath) -> FileDecision:
    """Return the decision to recreate a missing folder that is known to be the job's."""
    return FileDecision(_as_file(place), FileAction.CREATE, "it is gone")


def _as_file(place: RequiredPath) -> FileRecord:
    """Wrap a folder, FIFO or socket path that criu needs in a file record, so that it is reported and refused
    together with the files.
    """
    return FileRecord(0, place.path, os.O_RDONLY, 0, 0, place.mode, place.uid, place.gid)


def create_missing(
    places: Sequence[RequiredPath], decisions: Sequence[FileDecision], notes: list[str], root: Root = ROOT
) -> None:
    """Create those of the job's missing folders and FIFOs that the restore has decided to recreate, with the
    owner and mode that they had.

    :param notes: receives a line for the user right after each is created, so that it is reported even if the
        next one fails.
    """
    decision_by_path = {decision.record.path: decision for decision in decisions}
    for place in sorted(places, key=lambda place: place.path):  # folders before what is in them
        decision = decision_by_path.get(place.path)
        if decision and decision.act is FileAction.CREATE:
            path = Path(place.path)
            with open_path(path.parent, root, make=0o755) as parent, suppress(FileExistsError):
                _create_one(place, parent.fd, path.name)
                parent_decision = decision_by_path.get(str(path.parent))
                is_implied = parent_decision and parent_decision.creates and place.need is PathKind.ABOVE
                if not is_implied:
                    lost = _lost_entries_text(place)
                    notes.append(FileChangeNote(f"made {place.path} again, which was gone{lost}"))


def clear_modes(folder: Path) -> None:
    """Make criu accept files, folders and FIFOs with any mode. It would refuse a changed mode
    (criu/files-reg.c, open_path), such as that of `/` on another machine, although nothing depends on it.

    :param folder: criu's images.
    """
    path = folder / "files.img"
    entries = images.load(path, "fdinfo", "file_entry")
    for entry in entries:
        if stat.S_IFMT(entry.reg.mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFIFO):
            entry.reg.ClearField("mode")
    images.store(path, entries)


def resolve_socket_names(folder: Path, root: Root) -> None:
    """Resolve symbolic links such as /var/run in the paths of unix sockets in criu's images, for a restore in
    which criu is not allowed to follow links.

    :param folder: criu's images.
    """
    path = folder / "files.img"
    entries = images.load(path, "fdinfo", "file_entry")
    for entry in entries:
        usk = entry.usk
        if usk.name[:1] in (b"", b"\0"):  # no unix socket, or an unbound or abstract one
            continue
        name = Path("/", os.fsdecode(usk.name_dir), os.fsdecode(usk.name.partition(b"\0")[0]))
        with suppress(OSError):  # criu reports it, if it needs the folder
            real = Path(resolve(name.parent, root), name.name)
            if real != name and len(os.fsencode(real)) < _SUN_PATH:
                usk.name = os.fsencode(real) + b"\0"
                usk.ClearField("name_dir")
    images.store(path, entries)


def _create_one(place: RequiredPath, parent_fd: int, name: str) -> None:
    """Create a folder or FIFO, and give it its name only when it has its owner and mode.

    The restore of another tree may need the same folder, and begins to fill it as soon as it exists.
    """
    draft = f".cw-snapshot-{secrets.token_hex(8)}"
    is_fifo = place.need is PathKind.FIFO
    if is_fifo:
        os.mkfifo(draft, 0o600, dir_fd=parent_fd)
    else:
        os.mkdir(draft, 0o700, dir_fd=parent_fd)
    try:
        _give_to_owner(place, parent_fd, draft)
        rename_if_absent(parent_fd, draft, name)
    except OSError:
        remove = os.unlink if is_fifo else os.rmdir
        with suppress(OSError):  # the first error is the cause
            remove(draft, dir_fd=parent_fd)
        raise


def _give_to_owner(place: RequiredPath, parent_fd: int, name: str) -> None:
    flags = os.O_RDWR | os.O_NONBLOCK if place.need is PathKind.FIFO else os.O_RDONLY | os.O_DIRECTORY
    fd = os.open(name, flags | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent_fd)
    try:
        path_stat = os.fstat(fd)
        # Whoever can write the parent could have swapped the name, to be given another folder.
        is_what_we_created = path_stat.st_uid == os.geteuid() and (
            stat.S_ISFIFO(path_stat.st_mode) or not os.listdir(fd)
        )
        if not is_what_we_created:
            raise OSError(errno.ESTALE, "the path was replaced while it was being created", place.path)
        set_owner_and_mode(fd, place.uid, place.gid, place.mode or 0o700, place.acl)
    finally:
        os.close(fd)
