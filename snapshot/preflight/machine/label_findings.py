"""Checks whether a restore can give a job its container's security label: the AppArmor profile or SELinux
context.

We never restore a job without that label, because it would then run with the agent's, which confines nothing.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress

from cw_snapshot.snapshot.containers import namespaces
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access import lsm

_CODE = "security-label"
_FIXES = {
    lsm.APPARMOR: "mount securityfs at /sys/kernel/security for the agent, as the Helm chart does, "
    "and remove /run/criu.kdat",
    lsm.SELINUX: "give the agent the node's /sys/fs/selinux, writable, and /etc/selinux, as "
    "the chart value `selinux` does, and remove /run/criu.kdat",
    lsm.OTHER: "run the container with the agent's label",
}


def of_container(pid: int) -> list[Finding]:
    """Return a refusal if criu can't set the security label of the container that `pid` is in.

    :raises ProcessGoneError: it has exited.
    """
    label = lsm.label_of(pid)
    if label is None or not label.name:  # the container is not confined
        return []
    if lsm.must_inherit(label):  # the job gets the label from us, so criu need not set it
        return []
    why = lsm.hidden_from_criu(label.module)
    if not why:
        return []
    what = (
        "no job can be restored into a container with this security label: criu can't set labels of "
        f"{label.module} here"
    )
    return [Finding(_CODE, Severity.REFUSAL, what, f"{label.name}; {why}", _FIXES[label.module])]


def of_machine() -> Iterator[Finding]:
    """Check for `doctor` whether criu can set security labels. Yields nothing without AppArmor or SELinux, or
    in a container that sees only its own processes.
    """
    with suppress(OSError):
        if namespaces.running_in_container():
            pid_1_is_in_our_container = procfs.namespace(1, "mnt") == procfs.namespace(os.getpid(), "mnt")
            if pid_1_is_in_our_container:
                return
    our_label = lsm.label_of(os.getpid())
    if our_label is None:
        return
    if our_label.module != lsm.APPARMOR and not our_label.name:  # SELinux without a policy
        return
    why = lsm.hidden_from_criu(our_label.module)
    if why:
        # With AppArmor, runtimes give every unprivileged container a profile. With SELinux, they confine a
        # container only if asked to.
        severity = Severity.REFUSAL if our_label.module == lsm.APPARMOR else Severity.WARNING
        what = f"no job can be restored into a container that {our_label.module} confines"
        yield Finding(_CODE, severity, what, why, _FIXES[our_label.module])
    else:
        yield Finding(
            _CODE, Severity.OK, f"criu finds {our_label.module}, so jobs get their container's label"
        )
