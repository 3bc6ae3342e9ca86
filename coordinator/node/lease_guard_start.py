"""Start the lease guard (`lease_guard.py`) for a tree on this node."""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path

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

FIRST_GRANT_TIMEOUT = timedelta(seconds=8)
"""How long a new lease guard waits for a majority of witnesses to grant its lease."""
_GUARD = "cw_snapshot.coordinator.node.lease_guard"
_FILE = "lease.json"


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

    :param init: the pid of the tree's cw-init, or of its root if it has none.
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
        request = {"lease": lease, "node": node, "tree": tree, "init": traced_pid}
        # Not in the job's record: snapshots and `ps` would show the key.
        lease_record = {
            "lease": lease,
            "init": [watched_pid, procfs.read_stat(watched_pid).starttime],
            "traced": traced_pid,
        }
        write_json(store.folder(self._job) / _FILE, lease_record, durable=False)
        with ExitStack() as stack, os.fdopen(os.memfd_create("lease"), "w+") as request_file:
            fds = {"pidfd": os.pidfd_open(watched_pid), "log": _open_log(log)}
            for fd in fds.values():
                stack.callback(os.close, fd)
            options = {"patience": FIRST_GRANT_TIMEOUT.total_seconds(), "mark": old_addresses.EXEMPT}
            json.dump(request | fds | options, request_file)
            request_file.seek(0)
            self._process = HelperProcess(
                "lease guard",
                python_module(_GUARD),
                HelperMode.DAEMON,
                stdio=(request_file, PIPE, subprocess.STDOUT),
                fds=list(fds.values()),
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
    """Return the process with which a tree ends. A tree that a standby has started has no cw-init."""
    has_init = record.standby != process_key(record.init, record.init_starttime)
    return record.init if has_init else record.root_pid


def _open_log(log: Path) -> int:
    with suppress(OSError, CwError), trusted_paths.open_path(log) as log_file:
        return os.open(log_file.path, os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK)
    return os.open(os.devnull, os.O_WRONLY)


def lease_of(store: JobStore, record: JobRecord) -> LeaseJson | None:
    """Return the lease under which a running tree is guarded, or None."""
    lease_record = read_json(store.folder(record.id) / _FILE)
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
    """Answer the coordinator's question `guard`: start a lease guard for a running tree, unless it
    has one.
    """
    lease = question["lease"]
    tree = question["tree"]
    job = lease["job"]
    store = _store_of(settings, job, tree)
    if question.get("for_standby"):
        store.running(job)  # a standby that has yet to start its tree would fail if we held the lock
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
                # The nftables tables of older releases don't know the mark on the guard's packets.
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
