"""Looks up a container by a process, a name, a cgroup or a pod, and finds the job's root process in it.

A *bundle* (`OciBundle`) is a runtime's record of a running container: its names, its OCI configuration, and
the pid of its first process, `init`.
"""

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
        if bundle:
            return _refuse_unclaimed_pod(container_details.describe(bundle))
        sandbox = sandboxes.of_pid(pid)
        return _refuse_unclaimed_pod(slurm_tasks.in_sandbox(pid, sandbox)) if sandbox else None


def bundle_of_pid(pid: int) -> OciBundle | None:
    """As :func:`of_pid`, but only for the runtimes that run as root, and without a question to them."""
    with _translate_read_errors(pid):
        return _bundle_of(pid, bundles.running())


def has_private_network(pid: int) -> bool:
    """Return whether a process is in a network namespace that belongs to its container or pod: one that is
    neither ours, nor pid 1's, nor its runtime's. False if that can't be told.
    """
    try:
        bundle = _bundle_of(pid, bundles.running())
        outsiders = (os.getpid(), 1, *([bundle.monitor.pid] if bundle else []))
        return procfs.namespace(pid, "net") not in {procfs.namespace(other, "net") for other in outsiders}
    except UNREADABLE:
        return False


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
        return _single_match(
            text, [bundle for bundle in running if _is_in_cgroup(bundle.init, text)], running
        )
    exact = [bundle for bundle in running if text in (bundle.name, bundle.id)]
    prefix = text.rpartition("://")[2]  # a pod's status shows ids as RUNTIME://ID
    by_id = [bundle for bundle in running if len(prefix) >= _SHORTEST_ID and bundle.id.startswith(prefix)]
    return _single_match(text, exact or by_id, running)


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
    with_standby = [bundle for bundle in matches if _starts_standby(bundle)]
    return _single_match(text, with_standby or matches, running)


def _starts_standby(bundle: OciBundle) -> bool:
    return any(word.endswith("/cw-standby") for word in bundle.config["process"]["args"])


def job_root(container: Container) -> int:
    """Return the pid of the job's root process in a container. That is the container's first process, unless
    it is an init such as tini: then it is the oldest child, skipping further inits.

    :raises NoJobInContainerError: an init has no child, or has other children that a take would lose.
    """
    pid = container.init
    program = procfs.read_stat(pid).comm
    while program in orphans.CONTAINER_INITS:
        children = []
        for child in orphans.living(orphans.children_by_age(pid)):
            with suppress(ProcessGoneError):
                children.append(procfs.read_stat(child))
        if not _oldest_covers_all(children):
            evidence = [f"pid {child.pid}: {child.comm!r}" for child in children[:_MAX_LISTED]]
            raise NoJobInContainerError(
                container=container, init=program, count=len(children), evidence=evidence
            )
        oldest_child = children[0]
        pid = oldest_child.pid
        program = procfs.read_stat(pid).comm
    return pid


def _oldest_covers_all(children: Sequence[procfs.ProcessStat]) -> bool:
    """Return whether an init has an oldest child, and a take from there would lose none of the others."""
    if not children:
        return False
    oldest, *others = children
    if not others:
        return True
    if oldest.comm in orphans.CONTAINER_INITS:  # the job is further down, so the others are not its orphans
        return False
    # The others are taken as the job's orphans, if this init counts as the job's reaper.
    return bool(orphans.reaper_of(oldest.pid))


def refuse_exec_sessions(container: Container, root: int) -> None:
    """Refuse a container that processes have entered with `exec`. One of them may be the real job, while the
    container's command, `root`, only waits.

    :raises ExecSessionsError: a process has entered the container from outside.
    """
    with _translate_read_errors(container.init):
        mounts = procfs.namespace(container.init, "mnt")

    # A process has entered from outside if it has the container's mounts, and its parent has not.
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
    if container.pod:
        return container
    pod_groups = {hierarchy: path for hierarchy, path in container_groups.items() if "kubepods" in str(path)}
    # Our own cgroup does not count: we may run in a pod ourselves.
    if any(path != our_groups[hierarchy] for hierarchy, path in pod_groups.items()):
        raise UnknownContainerError(
            pid=container.init,
            why="the process is in a pod of a container runtime that cw-snapshot does not know",
        )
    return container


def _single_match(text: str, matches: Sequence[OciBundle], running: Sequence[OciBundle]) -> Container:
    if len(matches) != 1:
        lines = []
        for bundle in matches or running:
            name = "/".join(filter(None, (bundle.namespace, bundle.pod, bundle.name)))
            lines.append(f"running: {name} ({bundle.runtime}, id {bundle.id[:12]}, pid {bundle.init})")
        error_class = AmbiguousContainerError if matches else NoSuchContainerError
        raise error_class(name=text, evidence=sorted(lines)[:_MAX_LISTED])
    (only_match,) = matches
    with _translate_read_errors(only_match.init):
        return _refuse_unclaimed_pod(container_details.describe(only_match))


def _cgroups(pid: int) -> dict[str, PurePosixPath]:
    """Return a process's cgroup in each hierarchy. Paths are relative to our cgroup namespace, so they may
    begin with `..` (cgroup_namespaces(7)).
    """
    lines = os.fsdecode((PROC / str(pid) / "cgroup").read_bytes()).split("\n")[:-1]
    return {hierarchy: PurePosixPath(path) for hierarchy, _, path in (line.split(":", 2) for line in lines)}


def _is_in_cgroup(pid: int, group: str) -> bool:
    with suppress(OSError), cgroups.node_cgroup_view():
        places = [*_cgroups(pid).values(), *cgroups.folders([pid], "memory"), *cgroups.folders([pid], "pids")]
        return any(place.is_relative_to(group) for place in places)
    return False


def _runtime_cgroups(bundle: OciBundle) -> Iterator[tuple[str, PurePosixPath]]:
    """Yield the hierarchy number and path of each cgroup that the runtime created for a container. The
    container's first process may be in a cgroup below that one by now.
    """
    configured_path = bundle.config["linux"].get("cgroupsPath") or bundle.id
    plain_name = configured_path.rpartition("/")[2]
    # With systemd, the path has the form SLICE:PREFIX:NAME, and the cgroup is PREFIX-NAME.scope.
    systemd_name = "-".join(configured_path.split(":")[1:]) + ".scope"
    names = (plain_name, systemd_name)
    for hierarchy, path in _cgroups(bundle.init).items():
        matching = [group for group in (path, *path.parents) if group.name in names]
        if matching:
            yield hierarchy, matching[0]


def _bundle_of(pid: int, running: Sequence[OciBundle]) -> OciBundle | None:
    """Find the container that a process is in, or None.

    The cgroup decides, because a process can't leave it, while a restored job has other namespaces and
    parents than its container. Where containers have no cgroup or share one, the process's ancestors decide.
    """
    groups = _cgroups(pid)
    matches = []
    for bundle in running:
        with suppress(*UNREADABLE):
            if any(groups[hierarchy].is_relative_to(group) for hierarchy, group in _runtime_cgroups(bundle)):
                matches.append(bundle)
    if len(matches) == 1:
        return matches[0]
    inits = {bundle.init: bundle for bundle in matches or running}
    for candidate in (pid, *procfs.ancestors(pid)):
        if candidate in inits:
            return inits[candidate]
    return None
