"""The cw-standby at the other end of a connection, as the kernel and the container runtime identify it."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import Any

from cw_snapshot.coordinator.node.jobs import start_checks
from cw_snapshot.coordinator.node.jobs.containers import container_of, target_of
from cw_snapshot.coordinator.node.local_socket import peer_of
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.records.jobs.ids import shorten_id
from cw_snapshot.coordinator.records.jobs.local import JobView, check_name, tree_store
from cw_snapshot.coordinator.records.jobs.standbys import Standby, StandbyRegistry, process_key
from cw_snapshot.coordinator.records.jobs.start_findings import to_record
from cw_snapshot.coordinator.records.liveness import lock_is_held
from cw_snapshot.coordinator.settings import Settings, with_container_strictness
from cw_snapshot.coordinator.slurm_allocation import allocation_end, with_allocation_labels
from cw_snapshot.coordinator.standby.request import MAX_MESSAGE_BYTES, parse
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.gpu.environment import for_snapshots
from cw_snapshot.snapshot.kernel import procfs


def send(connection: socket.socket, message: str) -> None:
    """Send a message to a standby. Errors are ignored: one that is gone or not reading must not block us."""
    with suppress(OSError):
        connection.send(message.encode(errors="replace")[:MAX_MESSAGE_BYTES])


class StandbyClient:
    """A connected cw-standby: its container, its request and the records of its job.

    :raises CwError: the process is in no container, or its request is not valid.
    """

    def __init__(self, connection: socket.socket, settings: Settings, node: str) -> None:
        self.connection, self.node = connection, node
        message = connection.recv(MAX_MESSAGE_BYTES)
        self.peer = peer = peer_of(connection)
        self.key = process_key(peer.pid, peer.starttime)
        self.container = container_of(peer.pid)
        variables = os.fsdecode((procfs.PROC / str(peer.pid) / "environ").read_bytes()).split("\0")
        self.environment = dict(variable.partition("=")[::2] for variable in variables)
        peer.confirm()
        self.settings = with_container_strictness(settings, self.environment)
        self.request = request = parse(message, self.environment)
        namespace = self.container.namespace  # it has no dots, so two namespaces never share a job id
        self.job = check_name(
            "job id", shorten_id(f"{namespace}.{request.job}") if namespace else request.job
        )
        self.records, self.standbys = JobRecords.of(settings), StandbyRegistry(settings.state_dir)
        self.alone = request.trees == 1
        self.store = self.records if self.alone else tree_store(settings.state_dir, request.tree)
        """The folder of job records that holds the record of this standby's tree: that of single-node jobs
        or, if the job has several containers, that of the trees with this tree's number.
        """

    def log(self, text: str) -> None:
        """Write to the container's log."""
        send(self.connection, f"note {text}")

    @cached_property
    def standby(self) -> Standby:
        request, peer = self.request, self.peer
        target = target_of(self.container, Placeholder(peer.pid, peer.starttime, request.number))
        labels = with_allocation_labels(request.labels, self.environment) | target.labels
        target = replace(target, labels=labels, ends=allocation_end(self.environment))
        return Standby(
            self.job, request.tree, request.trees, self.node, target, self.findings, connects_early=True
        )

    @cached_property
    def findings(self) -> list[dict[str, Any]]:
        """Return the preflight findings for starting the job from the beginning in this container, as the
        JSON objects that a job's record stores.
        """
        gpu, environment = self.request.gpu, self.environment
        added = for_snapshots(self.job, self.request.tree, environment) if gpu else {}
        found = start_checks.in_container(self.peer.pid, self.settings, environment | added, gpu=gpu)
        return to_record(self.job, found, strict=False)

    def own_tree(self) -> JobView | None:
        """Return the tree that this standby process started, or that the agent restored for it; None if it
        has none.
        """
        view = self.store.find(self.job) if self.store.knows(self.job) else None
        ours = view and (view.record.standby, view.record.boot) == (self.key, procfs.boot_id())
        return view if ours else None

    def is_busy(self) -> bool:
        """Return whether a take or restore is working on this standby's tree."""
        return lock_is_held(self.store.lock_path(self.job)) is True
