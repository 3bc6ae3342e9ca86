"""Looks up files of /proc and /sys on this node, as a restored job and its owner would see them."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from cw_snapshot.snapshot.files.proc_sys import cgroup_files
from cw_snapshot.snapshot.files.proc_sys.cgroup_files import CgroupView
from cw_snapshot.snapshot.kernel.access import credentials
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, open_path, stat_path
from cw_snapshot.snapshot.kernel.mounts import visible_to


class LocalKernelView:
    """Looks up files of /proc and /sys on this node as the restored job will see them; it implements
    :class:`.rules.KernelView`. Use it in the job's network namespace.

    :param owner: the uid of a job that is in no container.
    :param member: the pid of a process in the cgroups that the job will be in; ignored for a container.
    """

    def __init__(self, root: Root, owner: int, member: int) -> None:
        self._root = root
        self._owner = owner
        self._member = root.pid if isinstance(root, ContainerRoot) else member
        self.privileged = not owner and not isinstance(root, ContainerRoot)

    @cached_property
    def groups(self) -> CgroupView:
        return cgroup_files.of_processes([self._member])

    @cached_property
    def _user(self) -> credentials.Credentials | None:
        if isinstance(self._root, ContainerRoot):
            return credentials.of_container(self._root)
        return credentials.of_account(self._owner) if self._owner else None

    def _root_for(self, path: str) -> Root:
        """Return the root folder in which to look up a path: the job's, except for /proc/thread-self. That is
        looked up in this process's root, because this process has no pid in the job's /proc.
        """
        return ROOT if path.startswith("/proc/thread-self/") else self._root

    def why_missing(self, path: str) -> str:
        try:
            stat_path(path, self._root_for(path))
        except OSError as error:
            return str(error.strerror)
        return ""

    def why_denied(self, path: str, *, writes: bool) -> str:
        user = self._user

        def check_access() -> None:
            with open_path(path, self._root_for(path)) as handle:
                if writes and os.fstatvfs(handle.fd).f_flag & os.ST_RDONLY:
                    raise OSError(errno.EROFS, "it is mounted read-only")
                if user:
                    credentials.check_access(handle.fd, os.W_OK if writes else os.R_OK)

        try:
            credentials.call_as(user, check_access)
        except PermissionError:
            return f"uid {user.uid if user else 0} may not {'write to' if writes else 'read'} it"
        except OSError as error:
            return str(error.strerror)
        return ""

    def read(self, path: Path) -> str | None:
        """Return the text of a cgroup file; None if it is missing, or is not really on a cgroup file system.
        A user with a mount namespace of their own could have mounted a secret file at that path.
        """
        with suppress(OSError), open_path(path, self._root) as handle:
            kinds = {
                mount.kind
                for mount in visible_to(self._member).values()
                if mount.device == handle.stat.st_dev
            }
            if kinds & {"cgroup", "cgroup2"} and handle.path.readlink().name == path.name:
                return handle.path.read_text()
        return None

    def device(self, kind: str, name: str) -> str:
        with suppress(OSError), open_path(f"/sys/class/{kind}", self._root) as folder:
            target = os.readlink(name, dir_fd=folder.fd)
            path = os.path.normpath(f"/sys/class/{kind}/{target}")
            return path if path.startswith("/sys/devices/") else ""
        return ""
