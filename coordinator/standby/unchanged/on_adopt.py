"""Handles the request `adopt`: a wrapped pod has started its command, which is to become a tree.

A wrapped pod is one that our webhook has put behind cw-standby. It starts its command without the agent, and
sends the command's pid as `request.number`. Each start of its workload from the beginning is a generation,
which goes from `starting` to `adopted` here (docs/internals/unchanged-pods.md).
The standby repeats the request until it gets `done`, so every step may be repeated.
"""

from __future__ import annotations

import logging
from dataclasses import replace

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node.gpu.fleet_start import as_fleet_job
from cw_snapshot.coordinator.node.jobs.watcher_start import start_watcher
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.mirror import with_mirror
from cw_snapshot.coordinator.protocol.messages.same_step import with_same_step
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.directory import job_lock
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.jobs.local import JobRecord, new_record, now_text
from cw_snapshot.coordinator.records.jobs.standbys import container_log
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.shared_commands import shared_command
from cw_snapshot.coordinator.standby.admission import admit
from cw_snapshot.coordinator.standby.client import StandbyClient, send
from cw_snapshot.coordinator.standby.pod_hosts import PodHosts
from cw_snapshot.coordinator.standby.unchanged.run_notes import change_generation, noting_obstacle
from cw_snapshot.snapshot.process.launch import LaunchedTree, host_pid

_log = logging.getLogger(__name__)
_LAUNCHER_SECONDS = 20
"""An MPIJob's launcher often fails at first, before its workers' names resolve or after ssh's ten tries. Once
adopted, its next start would be a new generation, which workers that keep running never join.
"""


def handle_adopt(caller: StandbyClient) -> None:
    """Record the pod's tree. That of rank 0 also records the job, once all its trees are recorded."""
    with noting_obstacle(caller):
        admit(caller)
        view = caller.own_tree()
        tree = view.record if view else _record_tree(caller)
        send(caller.connection, "recorded")
        nodes = _wait_for_trees(caller) if caller.tree == 0 else None
        if nodes:
            _record_job(caller, tree, nodes)
    send(caller.connection, "done")


def _record_tree(caller: StandbyClient) -> JobRecord:
    job = caller.job
    peer = caller.peer
    request = caller.request
    target = caller.standby.target
    host_pid(peer.pid, request.number)  # raises unless that process is the standby's own child
    if request.stay:
        caller.standbys.mark_staying(caller.key, request.trees)
    labels = with_mirror(with_same_step(target.labels, on=request.same_step), request.mirror)
    audit_action = audit.action(caller.settings, "run", job=job, owner=target.owner)
    with audit_action, job_lock(caller.store.lock_path(job), job):
        unused_incarnation, folder = caller.store.next_incarnation(job)
        record = new_record(
            job,
            unused_incarnation if caller.alone else 0,
            LaunchedTree(peer.pid, peer.starttime, request.number),
            root=request.number,
            command=request.command,
            folder="",
            log=container_log(folder),
            status=folder / "status.json",
            labels=as_fleet_job(labels) if request.gpu else labels,
            owner=target.owner,
            standby=caller.key,
            start_findings=caller.findings,
        )
        caller.store.save(record)
    start_watcher(caller.store, record, caller.settings, caller.environment, gpu=request.gpu)
    return record


def _wait_for_trees(caller: StandbyClient) -> list[str] | None:
    """Return the node of each tree; None if the generation is adopted already, or over."""
    record = PodRunDocuments.of(caller.settings).find(caller.container.namespace, caller.request.run)
    is_launcher = record is not None and record.run.is_mpi_job
    began = runtime.monotonic()
    while True:
        caller.peer.confirm()
        generation = change_generation(caller, lambda stored: stored)  # only reads it
        if generation is None or generation.state != "starting":
            return None
        if caller.alone:
            return [caller.node]
        from cw_snapshot.coordinator.standby.peers import running_trees  # gRPC is slow to import

        trees = running_trees(caller)
        # A pod that is being replaced may still run beside its successor.
        is_whole = [tree for tree, _ in trees] == list(range(caller.request.trees))
        if is_whole and (not is_launcher or runtime.monotonic() - began >= _LAUNCHER_SECONDS):
            return [node for _, node in trees]
        runtime.sleep(deadlines.adoption_poll_seconds(runtime.monotonic() - began))


def _record_job(caller: StandbyClient, tree: JobRecord, nodes: list[str]) -> None:
    # Write the hosts first. A restore that did not ask these nodes could make the job run twice.
    hosts = PodHosts.read(caller.settings, caller.job)
    if hosts:
        hosts.replace(nodes, caller.place)
    if not caller.alone:
        record = ClusterJob(
            caller.job,
            0,
            nodes,
            shared_command(tree.command, nodes),
            now_text(),
            labels=tree.labels,
            owner=tree.owner,
            start_findings=caller.findings,
            kind="containers",
            should_run=True,
        )
        with caller.records.cluster.lock(caller.job):
            caller.records.cluster.save(record)
        if caller.request.mirror:
            _set_up_mirror(caller, record)
    change_generation(caller, lambda stored: replace(stored, state="adopted", census=None, obstacle=""))


def _set_up_mirror(caller: StandbyClient, job: ClusterJob) -> None:
    """Set up the mirror of a job that already runs. After a failure, its next take tries again."""
    from cw_snapshot.coordinator.cluster import mirrors  # gRPC is slow to import
    from cw_snapshot.coordinator.standby.peers import cluster_of

    for note in mirrors.try_to_set_up(job, cluster_of(caller)):
        _log.warning("job %s: %s", job.id, note)
