"""Keep a job that an ordinary user starts or restores through the agent from escaping that user's own
cgroups, resource limits, namespaces and seccomp filters.

The caller is examined through /proc/PID. Each function then calls `peer.confirm()`, because the caller may
have exited meanwhile, and its pid may be another process's.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from cw_snapshot.coordinator.host.caller_context import CallerContext
from cw_snapshot.coordinator.host.slurm_allocation import step_daemon
from cw_snapshot.coordinator.node.local_socket import SocketPeer
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.process.attributes import inherited


class CallerRefusedError(CwError):
    """The agent does not do this for a caller that {why}.

    Fix: {fix}
    """

    code = "caller-refused"
    exit_code = ExitCode.NOT_PERMITTED

    def __init__(
        self, why: str, fix: str = "run the command on the node itself, as the job's owner."
    ) -> None:
        super().__init__(why=why, fix=fix)


def _differs(peer: SocketPeer, link: str) -> bool:
    """Return whether a link in /proc/PID, such as a namespace, differs between the caller and the agent."""
    return not Path(f"/proc/{peer.pid}/{link}").samefile(f"/proc/self/{link}")


def refuse_non_local_user(peer: SocketPeer) -> None:
    """Check that the process that calls the agent over its unix socket belongs to an ordinary user of this
    machine. Callers in containers are refused, since their uids need not be this machine's users.

    :raises CallerRefusedError: the caller is in a container or a job, is root, or has several uids.
    """
    if any(_differs(peer, link) for link in ("ns/user", "ns/pid", "root")):
        raise CallerRefusedError(why="is inside a container or a job")
    uids = {str(peer.uid)}  # the real, effective, saved and file system uid must all be this one
    if peer.uid == 0 or set(procfs.status(peer.pid)["Uid"].split()) != uids:
        raise CallerRefusedError(why="is root, or has several uids")
    peer.confirm()


def refuse_sandbox(peer: SocketPeer) -> None:
    """Check that the caller is not in a namespace or seccomp sandbox that its job would escape.

    :raises CallerRefusedError: a job would not inherit something that restricts the caller.
    """
    # We can't enter the caller's mount namespace instead: root would then find its own files through mounts
    # that a user may have chosen.
    if _differs(peer, "ns/mnt") and step_daemon(peer.pid):
        raise CallerRefusedError(
            why="has a mount namespace of its own in a Slurm step, such as the private /tmp of "
            "job_container/tmpfs, which the job would leave",
            fix="start the job in a container behind cw-standby, or have the administrator turn off Slurm's "
            "private /tmp on these nodes; see docs/reference/recipes.md.",
        )
    for kind, name in (("mnt", "mount"), ("net", "network")):
        if _differs(peer, f"ns/{kind}"):
            raise CallerRefusedError(why=f"has a {name} namespace of its own, which the job would leave")
    caller_status = procfs.status(peer.pid)
    agent_status = procfs.status(os.getpid())
    for field in ("NoNewPrivs", "Seccomp", "Seccomp_filters"):
        if int(caller_status.get(field, 0)) > int(agent_status.get(field, 0)):
            raise CallerRefusedError(why=f"is in a sandbox ({field}), which the job would leave")
    peer.confirm()


def join_cgroups(peer: SocketPeer) -> None:
    """Move this process into all cgroups of the user's process that called the agent, so that the user's
    limits apply to it, as they would under `sudo`.
    """
    caller_cgroups = Path(f"/proc/{peer.pid}/cgroup").read_text()
    peer.confirm()
    hierarchies = cgroups.hierarchies(Path("/proc/self/mountinfo").read_text())
    own_cgroup_file = Path("/proc/self/cgroup")
    for line in set(caller_cgroups.split("\n")) - set(own_cgroup_file.read_text().split("\n")):
        controllers = line.split(":")[1].split(",")  # a line is ID:CONTROLLERS:PATH
        folders = cgroups.group_folders(controllers[0], hierarchies, line)
        if folders:
            (folders[0] / "cgroup.procs").write_text("0")  # 0 stands for the writing process
    if own_cgroup_file.read_text() != caller_cgroups:
        raise CallerRefusedError(why="is in a control group that the agent can't enter")


def caller_context_of(peer: SocketPeer, folder: int, environment: Mapping[str, str]) -> CallerContext:
    """Return what a job inherits from the user's process that asked the agent to run it: working directory,
    environment, groups, resource limits and priorities.
    """
    inherited_settings = inherited.of_process(peer.pid)
    peer.confirm()
    return CallerContext(peer.pid, folder, environment, inherited_settings, peer.gid, peer.groups)
