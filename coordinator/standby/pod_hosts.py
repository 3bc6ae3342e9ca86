"""The nodes that may run a pod's job, kept in the Kubernetes store so that any node knows them.

A new pod proves nothing about the old one: `kubectl delete --force` frees its name while it runs. So each of
these nodes must say that the job has ended there, or Kubernetes that the node is dead. Other silent nodes
need no such proof; one of them must not hold up every job of the cluster.

When tree 0 ends, its agent first lets the container exit. It then removes the nodes that say within 15 s that
the job has ended, and deletes the document with the last node. If that fails, the next pod asks those nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.kubernetes.documents import hosts_key
from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.containers import PodHostsJson


class PodNodeSilentError(CwError):
    """Job {job} may still run on a node that does not answer, and Kubernetes does not say that the node is
    dead.

    Fix: bring the node or its agent back. If you can't, make sure that the node is powered off: otherwise two
    copies of the job could write to the same files. Then run the `kubectl` command shown above, or delete the
    Kubernetes Node object.
    """

    code = "pod-node-silent"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.JOB


@dataclass(frozen=True, slots=True)
class PodHosts:
    """The document `pods/JOB.json` as it was read. It exists from before a job's pods start or are restored,
    until they are known to have ended.
    """

    store: KubernetesStore
    job: str
    nodes: Sequence[str] = ()
    standby: str = ""
    """The standby of tree 0 that has written it, as NODE/PID-STARTTIME."""
    version: str | None = None

    @classmethod
    def read(cls, settings: Settings, job: str) -> PodHosts | None:
        """Read a job's hosts; None if the cluster's store is not in Kubernetes.

        :raises ClusterStoreUnreachableError: the API server is away.
        """
        store = open_store(settings)
        if not isinstance(store, KubernetesStore):
            return None
        stored = store.get(hosts_key(job))
        if stored is None:
            return cls(store, job)
        nodes = stored.document.get("nodes", ())
        standby = stored.document.get("standby", "")
        return cls(store, job, [str(node) for node in nodes], str(standby), stored.version)

    def replace(self, nodes: Iterable[str], standby: str) -> None:
        """Write the nodes that may run the job from now on; with none, delete the document.

        :raises StoreConflictError: another standby has done so since this was read.
        """
        names = sorted(set(nodes))
        document: PodHostsJson = {"nodes": names, "standby": standby}
        self.store.put(hosts_key(self.job), dict(document) if names else None, self.version)
