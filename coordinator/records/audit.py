"""The audit trail: JSON lines that say who did what, sent to syslog and appended to a file.

Each action writes one line before it begins and one with its outcome, so even a command that is killed leaves
a trace. No function here raises, or is called while a job is paused. Format: docs/guides/users.md.
"""

from __future__ import annotations

import errno
import json
import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.trusted_paths import warn_once
from cw_snapshot.coordinator.records.requester import identify_requester, origin
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.job_log import disk_reserve
from cw_snapshot.snapshot.kernel.access.trusted_paths import is_foreign, open_path

if TYPE_CHECKING:
    from cw_snapshot.storage.catalog.repository import Repository
    from cw_snapshot.storage.format.commit import SnapshotRef

_AUTHPRIV_INFO = 10 << 3 | 6
"""The syslog(3) priority of audit lines: authpriv.info. Ordinary users can't read this facility's log."""
_SYSLOG_SECONDS = 0.2
_LONGEST_TEXT = 256
_LONGEST_LIST = 32
_USER_CHANNELS = ("socket", "standby")
"""The values of a line's `who.via` for requests that ordinary users can send."""
_stuck_sockets: set[str] = set()
"""The paths of the syslog sockets to which the last audit line could not be sent. Later sends to them don't
block, until one succeeds.
"""


@contextmanager
def action(settings: Settings, name: str, **what: Any) -> Iterator[dict[str, Any]]:
    """Write one audit line before the block runs, and one with its outcome afterwards. Yields the fields of
    the second line, so that the caller can add to them.

    :param what: fields for both lines: `job`, `snapshot`, ...; `who` if this process serves several callers.
    """
    fields = {"action": name, "id": runtime.token_hex(8), **what}
    _write(settings, "begin", fields)
    try:
        yield fields
    except BaseException as error:
        fields |= outcome_of(error)
        raise
    finally:
        _write(settings, "end", {"outcome": "ok"} | fields)


def on_repository(
    settings: Settings, name: str, repository: Repository, ref: SnapshotRef | None = None, **what: Any
) -> AbstractContextManager[dict[str, Any]]:
    """Return a context that writes audit lines before and after an action on a repository or one of its
    snapshots.
    """
    snapshot_fields = {"job": ref.job, "snapshot": ref.snapshot} if ref else {}
    return action(settings, name, **snapshot_fields, repository=repository.backend.location, **what)


def denied(settings: Settings, name: str, error: BaseException, **what: Any) -> None:
    """Write an audit line about a request that was refused, with the error that says why."""
    _write(settings, "denied", {"action": name, **what, **outcome_of(error)})


def outcome_of(error: BaseException) -> dict[str, str]:
    if isinstance(error, CwError):
        return {"outcome": error.code, "message": error.message}
    return {"outcome": type(error).__name__}


def audit_deletions(settings: Settings, repository: Repository) -> Repository:
    """Make a repository object write audit lines for each snapshot that it deletes, and return it."""
    repository.deleting = lambda ref: on_repository(settings, "delete", repository, ref)
    return repository


def _truncate(value: Any) -> Any:
    """Return a value for an audit line, with its long strings and lists shortened. Users choose some of the
    text, and syslog would cut off a line that is too long.
    """
    if isinstance(value, Mapping):
        return {key: _truncate(member) for key, member in value.items()}
    if isinstance(value, list | tuple):
        return [_truncate(member) for member in value[:_LONGEST_LIST]]
    return value if value is None or isinstance(value, int | float) else str(value)[:_LONGEST_TEXT]


def _write(settings: Settings, event: str, fields: Mapping[str, Any]) -> None:
    if os.getuid() != 0 and settings.audit_file is None:  # a user's own repository: the trail is root's
        return
    now = runtime.now().isoformat(timespec="milliseconds")
    head = {"schema": "cw-snapshot/audit/1", "time": now, "event": event, "pid": os.getpid()}
    entry = _truncate({**head, "who": origin() | identify_requester(), **fields})
    line = json.dumps(entry).encode()
    file = settings.audit_file or settings.state_dir / "audit.jsonl"
    by_user = entry["who"].get("via") in _USER_CHANNELS
    append = partial(_append, denial=event == "denied", users=by_user)
    for write_line, destination in ((_send, settings.audit_socket), (append, str(file))):
        try:
            if destination:
                write_line(destination, line)
        except OSError as error:
            warn_once(f"audit lines don't reach {destination}: {error.strerror or error}")


def _send(path: str, line: bytes, socket_type: int = socket.SOCK_DGRAM) -> None:
    """Send a line to the syslog socket at `path`."""
    with (
        socket.socket(socket.AF_UNIX, socket_type) as syslog,
        dropping(FileNotFoundError),
    ):  # there may be none
        syslog.settimeout(0 if path in _stuck_sockets else _SYSLOG_SECONDS)
        try:
            syslog.connect(path)
            syslog.sendall(b"<%d>cw-snapshot-audit[%d]: %s\n" % (_AUTHPRIV_INFO, os.getpid(), line))
            _stuck_sockets.discard(path)
        except OSError as error:
            if error.errno != errno.EPROTOTYPE or socket_type == socket.SOCK_STREAM:
                _stuck_sockets.add(path)
                raise
            # EPROTOTYPE: this syslog listens on a stream socket.
            _send(path, line, socket.SOCK_STREAM)


def _append(path: str, line: bytes, *, denial: bool, users: bool) -> None:
    """Append a line to the audit file. The file is opened anew for each line, which allows rotation and
    `chattr +a`.

    Any user can cause any number of lines, and must not be able to fill the disk. Part of the disk is
    reserved for job and operation records, and two kinds of line are refused to protect that reserve.

    :param denial: the line is about a denied request. It is refused once the file is larger than half of the
        free space beyond the reserve.
    :param users: the line is about an ordinary user's request. It is refused once half of the reserve is
        used.
    """
    flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
    with open_path(Path(path).parent, make=0o700) as folder:
        fd = os.open(Path(path).name, flags, 0o600, dir_fd=folder.fd)
    try:
        file_stat = os.fstat(fd)
        # Another user may have created the file in advance, to read or alter the trail.
        if is_foreign(file_stat) and file_stat.st_uid != folder.stat.st_uid:
            raise OSError(errno.EPERM, f"it belongs to uid {file_stat.st_uid}")

        disk = os.fstatvfs(fd)
        free = disk.f_bavail * disk.f_frsize
        reserve = disk_reserve.reserve(disk)
        over_denial_limit = denial and file_stat.st_size > (free - reserve) / 2
        over_user_limit = users and free < reserve / 2
        is_over_limit = over_denial_limit or over_user_limit
        if reserve and is_over_limit:
            raise OSError(errno.ENOSPC, "its disk is nearly full; rotate it, or free space")

        # A full disk may have cut the previous line short. Begin a new line, so that this one can be parsed.
        if file_stat.st_size and os.pread(fd, 1, file_stat.st_size - 1) != b"\n":
            line = b"\n" + line
        line += b"\n"
        if os.write(fd, line) < len(line):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    finally:
        os.close(fd)
