"""Start the lease guard (`lease_guard.py`) for a tree on this node. See docs/internals/leases.md.

The guard deals with two processes:

- It *traces* pid 1 of the tree's pid namespace with ptrace, so that the kernel kills the whole namespace when
  the guard dies. The guard dies when the lease runs out.
- It *watches* the process whose exit means that the tree has ended, and then stops guarding.

If the tree's cw-init is that pid 1, it is both. In a container, the traced process can instead be the
container's pid 1. A tree that a standby has started afresh has no cw-init, so its root process is watched.
"""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, NotRequired, TypedDict

from cw_snapshot._system.launcher import PIPE, HelperMode, HelperProcess, python_module
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.logs.setup import log_variables
from cw_snapshot.coordinator.protocol.messages.records import LeaseJson
from cw_snapshot.coordinator.protocol.messages.topics import GuardQuestion, NoAnswer
from cw_snapshot.coordinator.records.directory import BusyError, job_lock, read_json, write_json
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobState, JobStore, tree_store
from cw_snapshot.coordinator.records.jobs.migration_files import PREPARED_FILE
from cw_snapshot.coordinator.records.jobs.standbys import process_key
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access import trusted_paths
from cw_snapshot.snapshot.network.translation import old_addresses

if TYPE_CHECKING:
    from cw_snapshot.coordinator.node.lease_guard import LeaseGuardRequest

FIRST_GRANT_TIMEOUT = timedelta(seconds=8)
"""How long a new lease guard waits for a majority of witnesses to grant its lease."""
_GUARD = "cw_snapshot.coordinator.node.lease_guard"
_FILE = "lease.json"


class _GuardedTreeJson(TypedDict):
    """The content of `_FILE`, in the job's folder."""

    lease: LeaseJson
    init: list[int]
    """The pid and start time of the watched process."""
    traced: NotRequired[int]
    """The traced pid. If it is missing, the watched process is the traced one."""


class NotGuardedError(CwError):
    """Tree {tree} of job {job} could not get its lease: {why}.

    Fix: make sure that the agents run on a majority of the witness nodes. Allow UDP as well as TCP from every
    node to the port of those agents.
    """

    code = "not-guarded"
    exit_code = ExitCode.REFUSED
    blames = Blame.NODE


class ContainerLeaseError(CwError):
    """Job {job} runs in containers, and this command can't give a lease to a job in containers.

    Fix: give `--lease` to each container's cw-standby. Pods need no lease, because Kubernetes reports when a
    pod is dead.
    """

    code = "container-lease"
    exit_code = ExitCode.REFUSED


class LeaseGuardProcess:
    """Starts a lease guard, the process that ends a tree when its lease runs out. The tree comes to no harm
    if the start fails.

    :param tree: the tree's number in its job.
    :param watched_pid: the tree's cw-init, or its root process if it has none.
    :param log: the job's log, which gets a line if the guard kills the tree.
    :raises NotGuardedError: the tree has no pid namespace by which it could be ended.
    """

    def __init__(
        self, lease: LeaseJson, node: str, store: JobStore, tree: int, watched_pid: int, log: Path
    ) -> None:
        # Late, so that a restore's command starts sooner.
        from cw_snapshot.snapshot.runtimes import lookup

        self._job = lease["job"]
        self._tree = tree
        traced_pid = lookup.namespace_init(watched_pid)
        if traced_pid is None:
            raise NotGuardedError(tree=tree, job=self._job, why="the tree has no pid namespace of its own")
        # A lease includes the secret that signs its renewals. So it gets a file of its own: snapshots and
        # `ps` show what is in the job's record.
        lease_record: _GuardedTreeJson = {
            "lease": lease,
            "init": [watched_pid, procfs.read_stat(watched_pid).starttime],
            "traced": traced_pid,
        }
        write_json(store.folder(self._job) / _FILE, lease_record, durable=False)
        with ExitStack() as stack, os.fdopen(os.memfd_create("lease"), "w+") as request_file:
            request: LeaseGuardRequest = {
                "lease": lease,
                "node": node,
                "tree": tree,
                "init": traced_pid,
                "pidfd": os.pidfd_open(watched_pid),
                "log": _open_log(log),
                "patience": FIRST_GRANT_TIMEOUT.total_seconds(),
                "mark": old_addresses.EXEMPT,
            }
            fds = [request["pidfd"], request["log"]]
            for fd in fds:
                stack.callback(os.close, fd)
            json.dump(request, request_file)
            request_file.seek(0)
            self._process = HelperProcess(
                "lease guard",
                python_module(_GUARD),
                HelperMode.DAEMON,
                stdio=(request_file, PIPE, subprocess.STDOUT),
                fds=fds,
                env=os.environ | log_variables(),
            )

    def confirm(self) -> None:
        """Wait until the guard has attached to the tree, which then can't outlive its lease.

        :raises NotGuardedError: it has no guard.
        """
        output, _ = self._process.communicate()
        lines = output.decode(errors="replace").splitlines() or ["its guard died"]
        if lines[-1] != "ready":
            raise NotGuardedError(tree=self._tree, job=self._job, why=lines[-1])


def _watched_pid(record: JobRecord) -> int:
    """Return the pid of a tree's cw-init, or of its root process if it has no cw-init."""
    # If a standby has started the tree without a cw-init, the record's `init` fields describe that standby.
    init_is_standby = record.standby == process_key(record.init, record.init_starttime)
    return record.root_pid if init_is_standby else record.init


def _open_log(log: Path) -> int:
    """Open the job's log for appending, or /dev/null if the log can't be opened safely."""
    with suppress(OSError, CwError), trusted_paths.open_path(log) as log_file:
        return os.open(log_file.path, os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK)
    return os.open(os.devnull, os.O_WRONLY)


def lease_of(store: JobStore, record: JobRecord) -> LeaseJson | None:
    """Return the lease under which a running tree is guarded, or None."""
    lease_record: _GuardedTreeJson | None = read_json(store.folder(record.id) / _FILE)
    if not lease_record:
        return None
    watched_pid = _watched_pid(record)
    if lease_record["init"] != [watched_pid, procfs.read_stat(watched_pid).starttime]:
        return None  # the file is about an earlier tree
    is_traced = procfs.status(lease_record.get("traced", watched_pid))["TracerPid"] != "0"
    return lease_record["lease"] if is_traced else None


def _store_of(settings: Settings, job: str, tree: int) -> JobStore:
    """Return the folder of a tree's record. A job of one container has it among the single-node jobs."""
    single_node_store = JobStore(settings.state_dir)
    if tree == 0 and single_node_store.knows(job):
        view = single_node_store.find(job)
        if view.runs and view.record.standby:
            return single_node_store
    return tree_store(settings.state_dir, tree)


def guard(node: str, settings: Settings, question: GuardQuestion) -> NoAnswer:
    """Answer the question `guard`: start a lease guard for a running tree, unless it has one.

    In the question, `for_standby` means that the tree's own container asks for the lease, and `new` that the
    tree has just been started.
    """
    lease = question["lease"]
    tree = question["tree"]
    job = lease["job"]
    store = _store_of(settings, job, tree)
    if question.get("for_standby"):
        # Called only to raise if the tree does not run yet. We must not take the job's lock in that case,
        # because the standby would then fail to start the tree.
        store.running(job)
    with job_lock(store.lock_path(job), job):  # a migration under way would leave the guard behind
        try:
            record = store.running(job)
            if record.standby and not question.get("for_standby"):
                raise ContainerLeaseError(job=job)
            if (store.folder(job) / PREPARED_FILE).exists():
                raise BusyError(
                    job=job, evidence=["the job's tree on this node waits for the outcome of a migration"]
                )
            current_lease = lease_of(store, record)
            if current_lease is None:
                # An nftables table redirects a restored job's old addresses, which a witness may have. The
                # guard marks its packets as exempt, but tables made by older releases ignore that mark.
                witness_ports = {int(address.rpartition(":")[2]) for address in lease["witnesses"].values()}
                for port in witness_ports:
                    old_addresses.exempt_port(port, "udp")
                LeaseGuardProcess(lease, node, store, tree, _watched_pid(record), Path(record.log)).confirm()
            elif current_lease["serial"] != lease["serial"]:
                raise NotGuardedError(tree=tree, job=job, why="the tree already runs under another lease")
        except (CwError, ProcessLookupError):
            # A short job may end before its first guard has started. That is no failure.
            if not (question["new"] and store.find(job).state is JobState.ENDED):
                raise
    return {}
