"""Finding what a snapshot needs beyond the rights of its job's owner: other uids, capabilities, setuid files.

A restore grants these only with consent (`--trust`), so a job gets no more rights than the owner that
`restore --plan` shows.

The checks are not a sandbox: criu parses the images as root, and opens every file that they name
(docs/reference/security.md). Root may become any user, so a root-owned job needs no consent for other uids.
"""

from __future__ import annotations

import pwd
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.findings import NOT_RESTORABLE, Finding, Severity

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

_HARMLESS = 1 << 10 | 1 << 14 | 1 << 23
"""The capabilities that a restore grants without `--trust`, since clusters give them to jobs:
CAP_NET_BIND_SERVICE, CAP_IPC_LOCK and CAP_SYS_NICE (linux/capability.h).
"""


class NotTrustedError(CwError):
    """The snapshot needs more privileges than an ordinary job of uid {owner} has; nothing was started.

    Fix: if you trust everyone who can write to this repository, use `restore --trust` (setting `trust`).
    """

    code = "not-trusted"
    exit_code = ExitCode.REFUSED


def owner_of(metadata: TreeMetadata, user: str | None) -> int:
    """Return the uid of a job's owner: that of `user` if the name is known here, else the uid that the
    snapshot records for the tree's root process.

    :param user: the user that `run` started the job as, empty for root; None for a tree from `take --pid`.
    """
    if user is not None:
        with suppress(KeyError, ValueError, TypeError):
            return pwd.getpwnam(user).pw_uid if user else 0
    return int(metadata["processes"][0].get("uid", 0))


def uids_of(metadata: TreeMetadata) -> list[int]:
    """Return the uids of a tree's tasks. Older snapshots name only the real uids of processes."""
    return sorted(
        {
            *metadata.get("uids", ()),
            *(process["uid"] for process in metadata["processes"] if "uid" in process),
        }
    )


def uids_in_images(folder: Path) -> list[int]:
    """Return the real, effective, saved and file system uids of all threads in criu's images."""
    return sorted({uid for creds in _credentials(folder) for uid in _uids(creds)})


def _credentials(folder: Path) -> Iterator[Any]:
    for path in folder.glob("core-*.img"):
        for core in images.load(path, "core", "core_entry"):
            if core.HasField("thread_core"):  # a zombie has none
                yield core.thread_core.creds


def _uids(creds: Any) -> tuple[int, ...]:
    return creds.uid, creds.euid, creds.suid, creds.fsuid


def _needed_by_tasks(uids: Iterable[int], owner: int) -> list[str]:
    """Return a line of evidence for each uid of the job's tasks that a restore grants only with `--trust`."""
    return [f"a process runs as uid {uid}" for uid in uids if owner not in (0, uid)]


def needed_by_files(created_files: Iterable[FileRecord], owner: int) -> list[str]:
    """Return a line of evidence for each regular file, such as a setuid one, that a restore may create only
    with `--trust`.
    """
    lines = []
    for record in created_files:
        if record.mode & (stat.S_ISUID | stat.S_ISGID):
            lines.append(f"{record.path} would be made setuid or setgid ({stat.S_IMODE(record.mode):o})")
        elif owner not in (0, record.uid):
            lines.append(f"{record.path} would be made for uid {record.uid}")
    return lines


def needed_by_plan(metadata: TreeMetadata, created_files: Iterable[FileRecord], owner: int) -> list[str]:
    """Return a line of evidence for each privilege in a tree's metadata that a restore grants only with
    `--trust`.

    :param created_files: the regular files that the restore would create.
    """
    return [*_needed_by_tasks(uids_of(metadata), owner), *needed_by_files(created_files, owner)]


def needed_by_images(folder: Path, owner: int) -> list[str]:
    """Return a line of evidence for each privilege in criu's images that a restore grants only with
    `--trust`. The images are authoritative, whatever the metadata says.
    """
    lines = []
    # Root's own job may have any uid and capability.
    thread_credentials = _credentials(folder) if owner != 0 else ()
    for creds in thread_credentials:
        # criu stores a capability set as 32-bit words, the lowest first.
        permitted = sum(word << (32 * index) for index, word in enumerate(creds.cap_prm))
        lines += _needed_by_tasks(_uids(creds), owner)
        if permitted & ~_HARMLESS:
            lines.append(f"a process has the capabilities {permitted:#x}")
    return sorted({*lines, *_needed_by_deleted_files(folder)})


def _needed_by_deleted_files(folder: Path) -> Iterator[str]:
    for path in folder.glob("ghost-file-*.img"):
        mode = images.head(path, "ghost_file", "ghost_file_entry").mode
        if stat.S_ISREG(mode) and mode & (stat.S_ISUID | stat.S_ISGID):
            yield f"a deleted file would be made setuid or setgid ({stat.S_IMODE(mode):o})"


def findings(folder: Path, carried: Sequence[FileRecord], owner: int) -> list[Finding]:
    """Return a take's warnings about privileges of the job that a restore will grant only with `--trust`."""
    what = (
        "the job has more privileges than its owner, or has other users' files: a restore may need `--trust`"
    )
    lines = [*needed_by_images(folder, owner), *needed_by_files(carried, owner)]
    trust = [Finding("needs-trust", Severity.WARNING, what, line, "use `restore --trust`") for line in lines]
    # Other files need consent only if they are missing. A deleted one always is, so `take --stop` must know.
    refused = "every restore of this snapshot without `--trust` would be refused"
    fix = "make the job close the file, or clear its bit with `chmod ug-s /proc/PID/fd/FD`"
    deleted = sorted(set(_needed_by_deleted_files(folder)))
    return trust + [Finding(NOT_RESTORABLE, Severity.WARNING, refused, line, fix) for line in deleted]
