"""Adds to the Kubernetes store those jobs in pods that have started before the node had that store.

An upgrade gives a node the store while its jobs run. Without their records there, a notice could not save
them. So at its start, an agent writes two things for each job whose tree 0 it runs: the job's record, unless
the job has only one container (`alone`), and the list of the nodes that may run it (`PodHosts`).

No other node is asked. If this node was declared dead, a newer copy of the job may run elsewhere. So a record
with a later start is not replaced, and a list that another standby has written is only added to.
"""

from __future__ import annotations

from datetime import timedelta

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.trusted_paths import warn_once
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore, tree_store
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError, StoreConflictError
from cw_snapshot.errors import CwError

_RETRY_INTERVAL = timedelta(seconds=5)


def adopt_running_pods(settings: Settings, node: str) -> None:
    """Enter this node's jobs, before the agent serves their standbys. If the store is away, a thread goes on
    trying.
    """

    def keep_trying() -> None:
        runtime.sleep(_RETRY_INTERVAL.total_seconds())
        adopt_running_pods(settings, node)

    try:
        first_trees = tree_store(settings.state_dir, 0)
        single_container_jobs = JobStore(settings.state_dir)
        for folder, alone in ((first_trees, False), (single_container_jobs, True)):
            for view in folder.all_running():
                record = view.record
                if record.standby and record.owner.startswith("kubernetes:"):
                    _adopt(settings, node, folder, record, alone=alone)
    except (ClusterStoreUnreachableError, StoreConflictError, BusyError):
        runtime.start_thread(keep_trying, name="pod adoption")


def _adopt(settings: Settings, node: str, folder: JobStore, tree: JobRecord, *, alone: bool) -> None:
    from cw_snapshot.coordinator.standby.pod_hosts import PodHosts  # only a node with pods needs its client

    try:
        hosts = PodHosts.read(settings, tree.id)
        standby = f"{node}/{tree.standby}"
        # There is nothing to do without a Kubernetes store, or if this tree's standby is entered already.
        if hosts is None or hosts.standby == standby:
            return

        job = None if alone else ClusterJobStore(settings.state_dir).find(tree.id)
        if job and job.incarnation == tree.incarnation:
            shared_jobs = ClusterJobStore.of(settings)
            with shared_jobs.lock(job.id):
                if not folder.find(job.id).runs:  # its next incarnation may have a record by now
                    return
                stored = shared_jobs.find(job.id)
                if stored is None or stored.started < job.started:
                    shared_jobs.save(job)
            nodes = job.nodes
        elif alone:
            nodes = [node]
        else:
            return

        if not set(nodes) <= set(hosts.nodes):
            hosts.replace([*hosts.nodes, *nodes], hosts.standby or standby)
    except (ClusterStoreUnreachableError, StoreConflictError, BusyError):
        raise  # the caller tries again
    except CwError as error:
        warn_once(f"job {tree.id} was not entered into the cluster store: {error}")
