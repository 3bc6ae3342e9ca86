"""The security module that labels processes, AppArmor or SELinux, and whether criu can set its labels."""

from __future__ import annotations

import errno
import os
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.snapshot.kernel import procfs

_ROOT = Path("/")
APPARMOR = "AppArmor"
SELINUX = "SELinux"
OTHER = "a security module"
_NO_LABEL = ("unconfined", "kernel")
"""The labels that mean that a process is not confined: AppArmor's word for that, and what SELinux reports
while it has no policy.
"""


@dataclass(frozen=True, slots=True)
class SecurityLabel:
    """A process's AppArmor profile or SELinux context."""

    module: str
    name: str
    """The profile or context; empty if the module does not confine the process."""


def label_of(pid: int) -> SecurityLabel | None:
    """Return a process's AppArmor or SELinux label; None if the kernel runs neither.

    We learn whether the kernel runs one from /proc/self/attr, not from the process. So failing to read the
    process's label raises an error, and is never mistaken for having no label.

    :raises ProcessGoneError: the process has exited.
    """
    proc = _ROOT / "proc"
    for file in ("attr/apparmor/current", "attr/current"):
        if _is_served(proc / "self" / file):
            try:
                # AppArmor appends the profile's mode, as in "name (enforce)".
                name = (proc / str(pid) / file).read_text().strip("\0\n").partition(" (")[0]
            except (FileNotFoundError, ProcessLookupError) as error:
                raise procfs.ProcessGoneError(pid=pid) from error
            return SecurityLabel(_module(proc, file), "" if name in _NO_LABEL else name)
    return None


def _is_served(attribute: Path) -> bool:
    """Return whether a security module provides this file of /proc/PID/attr. One that is built in but off
    answers EINVAL (security/security.c).
    """
    try:
        attribute.read_bytes()
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.EINVAL):
            return False
        raise
    return True


def _module(proc: Path, file: str) -> str:
    if "apparmor" in file:
        return APPARMOR
    return SELINUX if "selinuxfs" in (proc / "filesystems").read_text().split() else OTHER


def must_inherit(label: SecurityLabel | None) -> bool:
    """Return whether a restored job must get its AppArmor or SELinux `label` by inheriting it from our
    process. That is so if we have the same label, and criu can't set it because it does not detect the
    security module.

    Equal labels are common: on a node with SELinux, containers have the agent's context unless their runtime
    was told otherwise.
    """
    if label is None or label != label_of(os.getpid()):
        return False
    return bool(hidden_from_criu(label.module))


def hidden_from_criu(module: str) -> str:
    """Return why a criu that sees our mounts would not detect that AppArmor or SELinux is active (criu/lsm.c,
    kerndat_lsm); empty if it would.
    """
    if module == APPARMOR:
        return "" if (_ROOT / "sys/kernel/security/apparmor").exists() else "securityfs is not mounted"
    if module != SELINUX:
        return "criu knows only AppArmor and SELinux"
    # criu asks libselinux, which ignores a read-only selinuxfs (libselinux/src/init.c).
    if not (_ROOT / "sys/fs/selinux/enforce").exists():
        return "selinuxfs is not mounted"
    if os.statvfs(_ROOT / "sys/fs/selinux").f_flag & os.ST_RDONLY:
        return "selinuxfs is read-only"
    return "" if (_ROOT / "etc/selinux/config").exists() else "/etc/selinux/config is missing"
