"""Find the job in a container that is to be taken, or the container that a job is to be restored into."""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import log_dropped
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.records.jobs.ids import shorten_id
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobState, tree_stores
from cw_snapshot.coordinator.records.jobs.standbys import TargetContainer
from cw_snapshot.errors import CwError, ExitCode, UsageError
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.network import netns
from cw_snapshot.snapshot.runtimes import lookup
from cw_snapshot.snapshot.runtimes.container import Container


class NotInContainerError(CwError):
    """Process {pid} is not in a container.

    Fix: outside containers, use `cw-snapshot resume-or-run`, or `cw-snapshot restore` without --into.
    """

    code = "not-in-container"
    exit_code = ExitCode.USAGE


def container_of(pid: int) -> Container:
    """Return the container that a process is in.

    :raises NotInContainerError: it is an ordinary process of this machine.
    """
    container = lookup.of_pid(pid)
    if container is None:
        raise NotInContainerError(pid=pid)
    return container


def target_of(container: Container, placeholder: Placeholder) -> TargetContainer:
    interfaces = None
    if container.own_network:
        with netns.network_of(placeholder.pid):
            interfaces = netns.addresses()
    pod = {"kubernetes.namespace": container.namespace, "kubernetes.pod": container.pod}
    return TargetContainer(placeholder, container.owner, interfaces, pod if container.pod else {})


def named_target(text: str) -> TargetContainer:
    """Return the container to restore into, from the value of `restore --into`: a pid, NAMESPACE/POD, or a
    container's name, id or cgroup.
    """
    is_pid = text.isascii() and text.isdigit() and len(text) <= len(str(procfs.pid_max()))
    if is_pid:  # a longer number may be a container's id
        pid = int(text)
        container = container_of(pid)
    else:
        is_pod = text.find("/") > 0  # a cgroup's path begins with its slash
        container = lookup.by_pod(text) if is_pod else lookup.by_name(text)
        pid = container.init
    return target_of(container, Placeholder(pid, procfs.read_stat(pid).starttime))


def job_in(container: Container, name: str | None, settings: Settings) -> tuple[str, int]:
    """Return the job id and the pid of the job's root process, for a take of a container. The pid is 0 if the
    state directory already has a record of the job.

    :param name: the id that the user gave.
    :raises UsageError: the container holds a job of another id, or part of one that another node leads.
    :raises NoJobInContainerError, ExecSessionsError: it is not clear which process is the job.
    """
    records = JobRecords.of(settings)
    for store in (records, *tree_stores(settings.state_dir).values()):
        for view in store.all_running():
            if view.state is JobState.RUNNING and _holds(container, view.record):
                job = view.record.id
                if name not in (None, job):
                    raise UsageError(what=f"the container holds job {job}; take that job by its name")
                if store is not records and not records.on_nodes(job):
                    raise UsageError(
                        what=f"the container is part of job {job}; take that job on rank 0's node"
                    )
                return job, 0
    default_id = f"{container.namespace}.{container.pod}" if container.pod else container.name
    root = lookup.job_root(container)
    lookup.refuse_exec_sessions(container, root)
    return name or shorten_id(default_id), root


def _holds(container: Container, record: JobRecord) -> bool:
    try:
        job_container = lookup.of_pid(record.root_pid)
    except CwError as error:  # it has just ended
        log_dropped(error)
        return False
    return job_container is not None and job_container.init == container.init
