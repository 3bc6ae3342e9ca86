"""Extra precautions for a restore that an ordinary user requests. Such a user can choose its moment and
repeat it, and so could win a race by swapping a file for a symbolic link.

criu runs as root and opens the job's files by name, so here it may follow no symbolic link. A snapshot that
needs a privilege is refused.
"""

from __future__ import annotations

import os
import pwd
import stat
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cw_snapshot._system.libc import enter_mount_namespace
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.proc_sys.restore import RestoredKernelFiles
from cw_snapshot.snapshot.files.records import absolute
from cw_snapshot.snapshot.files.restore import missing_paths
from cw_snapshot.snapshot.files.restore.file_changes import WriteStoredFile
from cw_snapshot.snapshot.files.special import ghosts
from cw_snapshot.snapshot.images.edits import skeleton
from cw_snapshot.snapshot.kernel.access import symlink_ban
from cw_snapshot.snapshot.kernel.access.trusted_paths import stat_path
from cw_snapshot.snapshot.kernel.mounts import parse_mounts
from cw_snapshot.snapshot.restore.gpu_restore import GpuTreeRestore, restore_class
from cw_snapshot.snapshot.restore.tree_restore import TreeRestore

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

_UNPRIVILEGED_KINDS = {
    "reg",
    "isk",
    "usk",
    "nlsk",
    "efd",
    "epfd",
    "sgfd",
    "tfd",
    "ify",
    "fifo",
    "pipe",
    "tty",
    "memfd",
}
"""The kinds of descriptors whose restore needs no privilege, as criu/images/fdinfo.proto names them."""
_UNPRIVILEGED_FILE_TYPES = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFIFO)
"""The types of deleted files that criu may create again for an ordinary user."""


class RestoreNeedsRootError(CwError):
    """Only root may restore this snapshot; nothing was started.

    Fix: ask an administrator to restore it. docs/guides/users.md lists which snapshots need root.
    """

    code = "restore-needs-root"
    exit_code = ExitCode.NOT_PERMITTED


def restore_class_for(
    uid: int | None, metadata: TreeMetadata, groups: Collection[int] = ()
) -> Callable[..., TreeRestore]:
    """Return the constructor of a tree's restore on behalf of the user `uid`: one with extra checks for an
    ordinary user, or the usual one if `uid` is None, which means root.

    :param groups: the gids of the process with which the user requested the restore.
    """
    usual_class = restore_class(metadata)
    if uid is None:
        return usual_class
    checked_class = _UserGpuRestore if usual_class is GpuTreeRestore else _UserRestore
    return partial(checked_class, uid, groups)


class _UserRestore(TreeRestore):
    """A restore with the checks for an ordinary user."""

    def __init__(self, uid: int, groups: Collection[int], metadata: TreeMetadata, **options: Any) -> None:
        # Set first, since the base class loads the metadata with them.
        self.uid = uid
        self.groups = groups
        super().__init__(metadata, **options)

    @property
    def owner(self) -> int:
        return self.uid

    def _load_metadata(self, metadata: TreeMetadata) -> None:
        owner = self._access.who
        if owner:  # after `sg`, the command may have a group that the account lacks
            self._access.who = replace(owner, groups=tuple({*owner.groups, *self.groups}))
        super()._load_metadata(metadata)
        # Never with trust: no setting lets a user have root open the kernel's files.
        self._kernel = RestoredKernelFiles(metadata, self._target.root, self.uid, trust=False)

    def prepare(self, write_file: WriteStoredFile, tag: str) -> None:
        self._close_sinks()
        problems = {*_group_problems(self.images, self.uid, self.groups), *_descriptor_problems(self.images)}
        with suppress(FileNotFoundError):
            log = stat_path(self._output)
            # The restore hands the log file to the user, so it must not be somebody else's.
            is_users_own = log.st_uid == self.uid
            is_unused = log.st_uid == 0 and log.st_size == 0
            if not (is_users_own or is_unused):
                problems.add(f"{self._output} is the log of another job now")
        if problems:
            raise RestoreNeedsRootError(evidence=sorted(problems))
        super().prepare(write_file, tag)

    def skeleton(self) -> None:
        missing_paths.resolve_socket_names(self.images, self._target.root)
        session = self._session
        if session is None:
            session = self._launch(skeleton.pid_floor)
            session.warm_up(self._limits.skeleton)
        # criu needs symbolic links to load its libraries, so wait for that before banning them.
        session.wait_warm(self._limits.skeleton)
        assert self.launched is not None
        with _symlinks_banned(self.launched.init):
            super().skeleton()


class _UserGpuRestore(_UserRestore, GpuTreeRestore):
    """The same checks around the restore of a tree with GPUs."""


def _group_problems(folder: Path, uid: int, caller_groups: Collection[int]) -> Iterator[str]:
    """Yield a line for each group that a dumped task has and the user has not: a restore must not give back a
    lost membership.
    """
    try:
        user = pwd.getpwuid(uid)
    except KeyError:
        yield f"uid {uid} has no account on this node"
        return
    groups = {*caller_groups, *os.getgrouplist(user.pw_name, user.pw_gid)}
    for path in folder.glob("core-*.img"):
        for core in images.load(path, "core", "core_entry"):
            if core.HasField("thread_core"):
                creds = core.thread_core.creds
                for gid in {creds.gid, creds.egid, creds.sgid, creds.fsgid, *creds.groups} - groups:
                    yield (
                        f"a process is in group {gid}, and {user.pw_name} is not (if you started the job "
                        "under `sg`, restore it under `sg` too)"
                    )


def _descriptor_problems(folder: Path) -> Iterator[str]:
    """Yield a line for each descriptor of the job that only root may have restored."""
    deleted = ghosts.ghost_ids(folder)
    for entry in images.load(folder / "files.img", "fdinfo", "file_entry"):
        # Besides `type` and `id`, an entry has a field that is named after the descriptor's kind.
        kinds = {field.name for field, _ in entry.ListFields()} - {"type", "id"}
        for kind in kinds - _UNPRIVILEGED_KINDS:
            yield f"the job holds a special descriptor (criu's {kind})"
        if entry.id not in deleted:
            continue
        file_type = stat.S_IFMT(ghosts.read_header(folder, deleted[entry.id]).mode)
        if file_type not in _UNPRIVILEGED_FILE_TYPES:
            yield f"{absolute(entry.reg.name)} is deleted, and was not a regular file, a folder or a FIFO"


@contextmanager
def _symlinks_banned(pid: int) -> Iterator[None]:
    """Disable symbolic links in a process's mount namespace during the `with` block, so that a user can't
    redirect the files that criu opens as root. /proc keeps them, since criu needs them there. After an error
    they stay disabled.
    """
    mounts = parse_mounts(Path(f"/proc/{pid}/mountinfo").read_bytes())
    already_banned = [os.fsencode(mount.point) for mount in mounts if "nosymfollow" in mount.flags]
    # Only one extra thread enters the namespace, so that the rest of this process stays in ours.
    with Path(f"/proc/{pid}/ns/mnt").open("rb") as namespace, ThreadPoolExecutor(1) as thread:
        thread.submit(enter_mount_namespace, namespace.fileno()).result()
        thread.submit(_set_links, b"/", followed=False, flags=symlink_ban.RECURSIVE).result()
        thread.submit(_set_links, b"/proc", followed=True).result()
        yield
        thread.submit(_set_links, b"/", followed=True, flags=symlink_ban.RECURSIVE).result()
        for mount in already_banned:
            thread.submit(_set_links, mount, followed=False).result()


def _set_links(mount: bytes, followed: bool, flags: int = 0) -> None:
    try:
        symlink_ban.set_on_mount(mount, flags, ban=not followed)
    except OSError as error:
        why = error.strerror
        raise RestoreNeedsRootError(evidence=[f"mount_setattr(2), which needs Linux 5.14: {why}"]) from error
