"""Looks up a container by a process, a name, a cgroup or a pod, and finds the job's root process in it."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import PurePosixPath

from cw_snapshot.errors import CwError, ExitCode, UsageError
from cw_snapshot.snapshot.kernel import cgroups, orphans, procfs
from cw_snapshot.snapshot.kernel.procfs import PROC, ProcessGoneError
from cw_snapshot.snapshot.runtimes import bundles, container_details, sandboxes, slurm_tasks
from cw_snapshot.snapshot.runtimes.bundles import UNREADABLE, OciBundle
from cw_snapshot.snapshot.runtimes.container import Container

_SHORTEST_ID = 4
"""The fewest characters of a container's id that are accepted as its name. With fewer characters, a mistyped
name could match somebody's id.
"""
_MAX_LISTED = 20


class NoSuchContainerError(CwError):
    """No running container on this node matches {name}.

    Fix: run this as root on the container's node. Name a rootless container or a sandbox by the pid of a
    process in it.
    """

    code = "no-such-container"
    exit_code = ExitCode.NOT_FOUND


class AmbiguousContainerError(CwError):
    """Several containers match {name}.

    Fix: name one container by its id, or as NAMESPACE/POD/CONTAINER.
    """

    code = "ambiguous-container"
    exit_code = ExitCode.USAGE


class UnknownContainerError(CwError):
    """Can't tell which container process {pid} is in: {why}.

    Fix: check that the container and its runtime are running, and try again. Pods need containerd, or CRI-O
    with conmon.
    """

    code = "unknown-container"
    exit_code = ExitCode.REFUSED


class NoJobInContainerError(CwError):
    """Can't tell which process in {container} is the job: the container's init process, {init}, has {count}
    children instead of one.

    Fix: if the job is still starting, try again. Otherwise name the job's first process with `--pid`.
    """

    code = "no-job-in-container"
    exit_code = ExitCode.REFUSED


class ExecSessionsError(CwError):
    """Processes were started in {container} with `exec`. The snapshot would leave these processes out,
    because it covers only the container's main command and its descendants.

    Fix: let these processes exit, and take again. Or choose what to take with `cw-snapshot take --pid PID
    JOB`, where PID is the job's first process; this error lists the candidates.
    """

    code = "exec-sessions"
    exit_code = ExitCode.REFUSED


def of_pid(pid: int) -> Container | None:
    """Return the container that a process is in; None if the process is in the same one as we are, or on the
    host.

    :raises ProcessGoneError:
    :raises UnknownContainerError:
    """
    with _translate_read_errors(pid):
        if sandboxes.identity(pid) == sandboxes.identity(os.getpid()):
            return slurm_tasks.of_pid(pid)
        bundle = _bundle_of(pid, bundles.running())
        container = container_details.describe(bundle) if bundle else sandboxes.of_pid(pid)
        return container and _refuse_unclaimed_pod(container)


def bundle_of_pid(pid: int) -> OciBundle | None:
    """As :func:`of_pid`, but only for the runtimes that run as root, and without a question to them."""
    with _translate_read_errors(pid):
        return _bundle_of(pid, bundles.running())


def namespace_init(pid: int) -> int | None:
    """Return pid 1 of a process's pid namespace, whose death ends that process too. That is a tree's cw-init,
    or the first process of its container. None if the process has no such namespace.
    """
    if procfs.namespace(pid, "pid") == procfs.own_pid_namespace():
        return None
    if procfs.ns_pid(pid) == 1:
        return pid
    container = of_pid(pid)
    if container is None:
        return None
    same_namespace = procfs.namespace(container.init, "pid") == procfs.namespace(pid, "pid")
    return container.init if same_namespace and procfs.ns_pid(container.init) == 1 else None


def by_name(text: str) -> Container:
    """Find the container with this name, id prefix, or cgroup (its folder, or as in /proc/PID/cgroup).

    :raises NoSuchContainerError:
    :raises AmbiguousContainerError:
    """
    running = bundles.running()
    if text.startswith("/"):
        return _single_match(text, [bundle for bundle in running if _is_below(bundle.init, text)], running)
    prefix = text.rpartition("://")[2]  # as in a pod's status
    by_id = [bundle for bundle in running if len(prefix) >= _SHORTEST_ID and bundle.id.startswith(prefix)]
    return _single_match(
        text, [bundle for bundle in running if text in (bundle.name, bundle.id)] or by_id, running
    )


def by_pod(text: str) -> Container:
    """Find the container NAMESPACE/POD[/CONTAINER]. If a pod has several, choose the one that starts with
    cw-standby.

    :raises NoSuchContainerError, AmbiguousContainerError: no container matches, or several do.
    """
    parts = text.split("/")
    if len(parts) not in (2, 3) or not all(parts):
        raise UsageError(what=f"A pod is named NAMESPACE/POD or NAMESPACE/POD/CONTAINER, not {text!r}.")
    running = bundles.running()
    matches = [
        bundle for bundle in running if [bundle.namespace, bundle.pod, bundle.name][: len(parts)] == parts
    ]
    fronted = [b for b in matches if any(w.endswith("/cw-standby") for w in b.config["process"]["args"])]
    return _single_match(text, fronted or matches, running)


def job_root(container: Container) -> int:
    """Return the pid of the job's root process in a container. That is the container's first process, unless
    it is an init such as tini: then it is the oldest child, skipping further inits.

    :raises NoJobInContainerError: an init has no child, or has other children that a take would lose.
    """
    pid = container.init
    while (name := procfs.read_stat(pid).comm) in orphans.CONTAINER_INITS:
        children = []
        for child in orphans.living(orphans.children_by_age(pid)):
            with suppress(ProcessGoneError):
                children.append(procfs.read_stat(child))
        if not children or (
            children[1:]
            and (children[0].comm in orphans.CONTAINER_INITS or not orphans.reaper_of(children[0].pid))
        ):
            evidence = [f"pid {child.pid}: {child.comm!r}" for child in children[:_MAX_LISTED]]
            raise NoJobInContainerError(
                container=container, init=name, count=len(children), evidence=evidence
            )
        pid = children[0].pid
    return pid


def refuse_exec_sessions(container: Container, root: int) -> None:
    """Refuse a container that processes have entered with `exec`. One of them may be the real job, while the
    container's command, `root`, only waits.

    :raises ExecSessionsError: a process has entered the container from outside.
    """
    with _translate_read_errors(container.init):
        mounts = procfs.namespace(container.init, "mnt")
        sessions = []
    for pid in sorted({int(name) for name in os.listdir(PROC) if name.isdigit()} - {container.init}):
        with suppress(*UNREADABLE):
            if procfs.namespace(pid, "mnt") == mounts:
                process = procfs.read_stat(pid)
                if procfs.namespace(process.ppid, "mnt") != mounts:
                    sessions.append(f"pid {pid}: {process.comm!r}")
    if sessions:
        main_command = f"pid {root}: {procfs.read_stat(root).comm!r}, the container's command"
        raise ExecSessionsError(container=container, evidence=[*sessions[:_MAX_LISTED], main_command])


@contextmanager
def _translate_read_errors(pid: int) -> Iterator[None]:
    try:
        yield
    except UNREADABLE as error:
        if procfs.has_ended(pid):
            raise ProcessGoneError(pid=pid) from error
        raise UnknownContainerError(pid=pid, why=str(error).rstrip(".")) from error


def _refuse_unclaimed_pod(container: Container) -> Container:
    """Return the container, or raise `UnknownContainerError` if it is in a Kubernetes cgroup but no runtime
    reports it as a pod. Without a Kubernetes namespace we would derive its owner from its uid, which a pod
    can choose freely to pose as another user.
    """
    with cgroups.node_cgroup_view():
        our_groups = _cgroups(os.getpid())
        container_groups = _cgroups(container.init)
    if not container.pod and any(
        "kubepods" in str(path) and path != our_groups[n] for n, path in container_groups.items()
    ):
        raise UnknownContainerError(
            pid=container.init,
            why="the process is in a pod of a container runtime that cw-snapshot does not know",
        )
    return container


def _single_match(text: str, matches: Sequence[OciBundle], running: Sequence[OciBundle]) -> Container:
    if len(matches) != 1:
        names = (("/".join(filter(None, (b.namespace, b.pod, b.name))), b) for b in matches or running)
        lines = sorted(f"running: {name} ({b.runtime}, id {b.id[:12]}, pid {b.init})" for name, b in names)
        raise (AmbiguousContainerError if matches else NoSuchContainerError)(
            name=text, evidence=lines[:_MAX_LISTED]
        )
    with _translate_read_errors(matches[0].init):
        return _refuse_unclaimed_pod(container_details.describe(matches[0]))


def _cgroups(pid: int) -> dict[str, PurePosixPath]:
    """Return a process's cgroup in each hierarchy. Paths are relative to our cgroup namespace, so they may
    begin with `..` (cgroup_namespaces(7)).
    """
    lines = os.fsdecode((PROC / str(pid) / "cgroup").read_bytes()).split("\n")[:-1]
    return {number: PurePosixPath(path) for number, _, path in (line.split(":", 2) for line in lines)}


def _is_below(pid: int, group: str) -> bool:
    with suppress(OSError), cgroups.node_cgroup_view():
        places = [*_cgroups(pid).values(), *cgroups.folders([pid], "memory"), *cgroups.folders([pid], "pids")]
        return any(place.is_relative_to(group) for place in places)
    return False


def _runtime_cgroups(bundle: OciBundle) -> Iterator[tuple[str, PurePosixPath]]:
    """Yield the hierarchy number and path of each cgroup that the runtime created for a container. The
    container's first process may be in a cgroup below that one by now.
    """
    configured_path = bundle.config["linux"].get("cgroupsPath") or bundle.id
    # systemd's form is SLICE:PREFIX:NAME.
    names = (configured_path.rpartition("/")[2], "-".join(configured_path.split(":")[1:]) + ".scope")
    for number, path in _cgroups(bundle.init).items():
        matching = [group for group in (path, *path.parents) if group.name in names]
        if matching:
            yield number, matching[0]


def _bundle_of(pid: int, running: Sequence[OciBundle]) -> OciBundle | None:
    """Find the container that a process is in, or None.

    The cgroup decides, because a process can't leave it, while a restored job has other namespaces and
    parents than its container. Where containers have no cgroup or share one, the process's ancestors decide.
    """
    groups = _cgroups(pid)
    matches = []
    for bundle in running:
        with suppress(*UNREADABLE):
            if any(groups[number].is_relative_to(group) for number, group in _runtime_cgroups(bundle)):
                matches.append(bundle)
    if len(matches) == 1:
        return matches[0]
    inits = {bundle.init: bundle for bundle in matches or running}
    return next((inits[one] for one in (pid, *procfs.ancestors(pid)) if one in inits), None)
