"""The coordinator's part in migrating a job that runs in containers: choose the waiting standbys, pair the
containers' networks, and keep the job's records with it. See docs/internals/migration.md.

Each migrating tree moves into a new container, which has been started already and whose standby waits for it.

A job of a single container is called `alone`. Only its node has its record. The record of a job of several
containers is in the cluster store, or without one on the node of tree 0. A record that is on a node must move
with tree 0.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.cluster import gpu_nodes
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_each
from cw_snapshot.coordinator.cluster.jobs import describe_nodes
from cw_snapshot.coordinator.cluster.standbys import (
    OtherSlurmJobError,
    destinations_for,
    standbys_in,
    waiting_standbys,
)
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import JOB_LABEL
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.node.phases.refusals import ContainerMigrationError
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.containers import container_fields
from cw_snapshot.coordinator.operations.migration.addresses import Sockets
from cw_snapshot.coordinator.operations.migration.flow_check import FlowEnd, check_container_flows
from cw_snapshot.coordinator.operations.migration.plan import MigrationRequest
from cw_snapshot.coordinator.operations.migration.rerouting import Rerouting
from cw_snapshot.coordinator.operations.placement import Interfaces
from cw_snapshot.coordinator.protocol.messages.containers import (
    CONTAINER,
    ContainerAnswer,
    ContainerMigrationInfo,
    ContainerQuestion,
)
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.jobs.cluster_record import document_of
from cw_snapshot.coordinator.records.jobs.local import JobNotFoundError
from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.coordinator.records.jobs.start_findings import from_record
from cw_snapshot.coordinator.records.store.interface import Document
from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.schedulers.membership import Membership
from cw_snapshot.errors import CwError, ExitCode, UsageError
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.preflight.job.job_checks import GPU_CODE

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.containers import PodHostsJson

_MAX_STANDBYS_SHOWN = 8
_PROBED_PATHS = 3
"""How many network paths are probed for each migrating tree. Rank 0 may have thousands, but a few suffice,
since a cluster has one kind of network.
"""


class NoStandbyError(CwError):
    """No container waits on {where} for tree {tree} of job {job}. The job keeps running where it is.

    Fix: start a container there with the old container's image, user, volumes and cw-standby options, with
    `--nnodes {trees} --node-rank {tree}`. Migrate again when the new container's log says that it waits.
    """

    code = "no-standby"
    exit_code = ExitCode.REFUSED


class JobRecordStaleError(CwError):
    """This machine's record of job {job} is out of date.

    Fix: run the command on {node}. Without a cluster store, the node of rank 0 keeps the record.
    """

    code = "record-stale"
    exit_code = ExitCode.REFUSED


def _ask(job: ClusterJob, cluster: Cluster, *, alone: bool) -> dict[int, ContainerAnswer | CwError]:
    """Ask each tree's node whether the tree runs behind a standby, and for its addresses and job record."""
    with cluster.connect(job.nodes) as clients:
        questions = {
            tree: (clients[node], ContainerQuestion(job=job.id, tree=None if alone else tree))
            for tree, node in enumerate(job.nodes)
        }
        return ask_each(CONTAINER, questions, only_reads=True)


def job_to_migrate(request: MigrationRequest, executor: ClusterExecutor) -> tuple[ClusterJob, bool]:
    """Return a job's record, and whether the job has one container. Only its node knows such a job.

    :raises JobNotFoundError: there is no record, and the first source node has no such container.
    """
    record = executor.store.cluster.find(request.job)
    if record is None or record.in_containers:  # the id may have been that of several containers before
        # Ask the first source node as if the job had one container there.
        assumed_job = ClusterJob(
            request.job, incarnation=0, nodes=list(request.sources[:1]), command=[], started=""
        )
        answer = _ask(assumed_job, executor.cluster, alone=True)[0]
        if not isinstance(answer, CwError):
            if answer["job"] is None:  # a container that no cw-standby tends has no such record
                raise ContainerMigrationError(job=request.job)
            return ClusterJob(**answer["job"]), True
        if record is None and answer.code != JobNotFoundError.code:
            raise answer
    return executor.job(request.job), False


def _why_unfit(standby: Standby, job: ClusterJob, tree: int, request: MigrationRequest) -> str:
    """Return why a waiting container was not chosen for a tree."""
    if standby.target.owner != job.owner:
        return f"belongs to {standby.target.owner}, and the job to {job.owner}"
    if standby.trees != len(job.nodes):
        return f"has --nnodes {standby.trees}, and the job {len(job.nodes)}"
    if not (standby.spare or standby.tree == tree):
        return f"has --node-rank {standby.tree}"
    if standby.node in request.sources:
        return "is on a node that the job is to leave"
    if request.destinations and standby.node not in request.destinations:
        return "would fit, but --to does not name its node"
    if request.destinations:
        return "is needed for another tree"
    return "is on a drained node, or is already in use"


class ContainerMoves:
    """The containers that one migration's trees leave and enter.

    :param alone: the job has one container, so only its node has its record.
    :raises CwError: a tree does not run behind a standby, or no standby waits for it.
    """

    def __init__(
        self, request: MigrationRequest, job: ClusterJob, executor: ClusterExecutor, *, alone: bool
    ) -> None:
        self._job = job
        self._executor = executor
        self.alone = alone
        self._old_containers = answers_of(_ask(job, executor.cluster, alone=alone))
        if not all(container["standby"] for container in self._old_containers.values()):
            raise ContainerMigrationError(job=job.id)
        self._node_keeps_record = alone or not executor.store.cluster.shared
        record_of_node = self._old_containers[0]["job"]
        if self._node_keeps_record and record_of_node:
            compared_fields = ("incarnation", "nodes", "redirects")
            if any(record_of_node[field] != getattr(job, field) for field in compared_fields):
                raise JobRecordStaleError(job=job.id, node=job.nodes[0])
        self.into = self._choose(request)
        """The standby that receives each migrating tree."""

    def _choose(self, request: MigrationRequest) -> dict[int, Standby]:
        """Return a waiting standby for each tree on a source node: on its node of `--to`, or else on any."""
        job = self._job
        named_destinations = dict(zip(request.sources, request.destinations, strict=False))
        standbys = waiting_standbys(job.id, self._executor.cluster, request.destinations or None)
        waiting = [
            standby
            for standby in standbys
            if standby.node not in request.sources and standby.trees == len(job.nodes)
        ]
        if not named_destinations:
            waiting = self._in_service(waiting)
        chosen = {}
        slurm_job = job.labels.get(JOB_LABEL)
        for tree, node in enumerate(job.nodes):
            if node not in request.sources:
                continue
            candidates = (
                standby for standby in waiting if named_destinations.get(node, standby.node) == standby.node
            )
            fitting = destinations_for(candidates, tree, job.owner)
            if not fitting:
                where = named_destinations.get(node, "another node that is in service")
                why = self._why_none_fits(request, tree)
                raise NoStandbyError(job=job.id, tree=tree, trees=len(job.nodes), where=where, evidence=why)
            # A tree of a Slurm job must not move into a container of another Slurm job.
            in_allocation = [
                standby
                for standby in fitting
                if not slurm_job or standby.target.labels.get(JOB_LABEL, slurm_job) == slurm_job
            ]
            if not in_allocation:
                raise OtherSlurmJobError(job=job.id, own=slurm_job, other=fitting[0].target.labels[JOB_LABEL])
            chosen[tree] = in_allocation[0]
            waiting.remove(in_allocation[0])
        return chosen

    def _in_service(self, waiting: list[Standby]) -> list[Standby]:
        """Leave out the standbys on drained nodes, and on nodes without the verdict that a GPU job needs.

        A verdict is a node's stored result of `cw-snapshot gpu-check`.
        """
        settings = self._executor.settings
        states = Membership.of(settings).states(sorted({standby.node for standby in waiting}))
        nodes = [node for node, state in states.items() if not (state.draining or state.off)]
        abilities = choice.checked_abilities(self._job.labels)
        without_verdict = gpu_nodes.lacking_verdict(abilities, self._executor.cluster, nodes, settings)
        fit_nodes = set(nodes) - without_verdict.keys()
        if not fit_nodes:
            # Keep them all, so that the migration's refusal names the missing verdict.
            fit_nodes = set(nodes)
        return [standby for standby in waiting if standby.node in fit_nodes]

    def _why_none_fits(self, request: MigrationRequest, tree: int) -> list[str]:
        """Return the named nodes that don't answer, and why each waiting container can't have the tree."""
        answers = describe_nodes(self._job.id, self._executor.cluster, ())
        named_answers = (answers[node] for node in request.destinations if node in answers)
        reasons = [answer.message for answer in named_answers if isinstance(answer, CwError)]
        for standby in standbys_in(answers)[:_MAX_STANDBYS_SHOWN]:
            why = _why_unfit(standby, self._job, tree, request)
            reasons.append(f"a container that waits on {standby.node} {why}")
        return reasons

    @property
    def warnings(self) -> list[Finding]:
        """Return a warning for each chosen container that has GPUs, but a cw-standby without --gpu."""
        warnings = []
        for standby in self.into.values():
            findings = from_record(standby.findings, f"the new container on {standby.node}")
            warnings += [finding for finding in findings if finding.code == GPU_CODE]
        return warnings

    def rerouting(self, facts: Mapping[str, wire.NodeFacts]) -> Rerouting:
        """Return the migration's address changes. A container with a network of its own counts as a node.

        :raises UsageError: trees would begin or cease to share a network.
        """
        job = self._job
        # `register_network` adds each container's own network to both of these tables.
        interfaces = dict[str, Interfaces](self._executor.agents.interfaces)
        network_names: dict[tuple[str, ...], str] = {}

        def register_network(node: str, container_interfaces: Interfaces | None, name: str) -> str:
            """Return the name of a container's network: the node's name if it uses the node's network."""
            if container_interfaces is None:
                return node
            addresses = set(chain.from_iterable(container_interfaces.values()))
            node_addresses = set(chain.from_iterable(nic.addresses for nic in facts[node].interfaces))
            if addresses == node_addresses:
                return node
            # The containers of a pod have the same addresses, and so get the same name.
            identity = (node, *sorted(addresses or [name]))
            name = network_names.setdefault(identity, name)
            interfaces[name] = container_interfaces
            return name

        old_networks = [
            register_network(node, self._old_containers[tree]["interfaces"], f"container {tree} on {node}")
            for tree, node in enumerate(job.nodes)
        ]
        moves: dict[str, str] = {}
        for tree, standby in self.into.items():
            new_network = register_network(
                standby.node, standby.target.interfaces, f"the new container {tree} on {standby.node}"
            )
            receives_other_network = old_networks[tree] not in moves and new_network in moves.values()
            if new_network in old_networks or receives_other_network:
                raise UsageError(
                    what=f"tree {tree} would share the network of {new_network}; choose another node"
                )
            earlier_choice = moves.setdefault(old_networks[tree], new_network)
            if earlier_choice != new_network:
                raise UsageError(
                    what=f"the trees in the network of {old_networks[tree]} can only move together"
                )
        # `Rerouting` gets networks in place of nodes. The nodes on which the trees were started mean nothing
        # to it once any container has its own network.
        first_nodes = [] if network_names else job.first_nodes
        return Rerouting(replace(job, nodes=old_networks, first_nodes=first_nodes), moves, interfaces)

    def check_flows(self, rerouting: Rerouting, sockets: Sockets) -> tuple[list[Finding], list[str]]:
        """Test the network on paths that the migrated connections will take. Return refusals and notes."""

        def end(tree: int, address: str) -> FlowEnd:
            standby = self.into.get(tree)
            if standby:
                return FlowEnd(standby.node, tree, standby=standby.target.key, address=address)
            return FlowEnd(self._job.nodes[tree], tree, standby="", address=address)

        pairs = []
        for tree in sockets:
            for address, peer, peer_address in rerouting.peers(tree, sockets)[:_PROBED_PATHS]:
                pairs.append((end(tree, address), end(peer, peer_address)))
        if not pairs:
            return [], []
        return check_container_flows(
            self._job.id, self._executor.cluster, pairs, rerouting.used_ports(sockets)
        )

    def job_after(self, rerouted: ClusterJob) -> ClusterJob:
        """Return the job's record after the commit, given the one that :meth:`rerouting` has computed."""
        job = self._job
        nodes = [self.into[tree].node if tree in self.into else node for tree, node in enumerate(job.nodes)]
        after = replace(rerouted, nodes=nodes, first_nodes=job.start_nodes)
        first_standby = self.into.get(0)
        if first_standby:
            fields = container_fields(first_standby.target, job.labels, None)
            return replace(after, labels=fields["labels"], ends=fields["ends"])
        return after

    def destination_part(self, tree: int) -> ContainerMigrationInfo:
        """Return the input for a tree's destination, which names the standby that is to receive the tree."""
        key = self.into[tree].target.key
        return {"alone": self.alone, "standby": key, "incarnation": self._job.incarnation}

    def first_part(self, after: ClusterJob) -> ContainerMigrationInfo:
        """Return the input for the participant that has tree 0 after the commit, and may keep the record."""
        return {"job": document_of(after)} if self._node_keeps_record else {}

    def lost_nodes(self, job: ClusterJob) -> list[str]:
        """Return the nodes that say that their tree of the job no longer runs."""
        answers = _ask(job, self._executor.cluster, alone=self.alone)
        ended_codes = ("job-not-found", "job-not-running", "process-gone")
        return [
            job.nodes[tree]
            for tree, answer in answers.items()
            if isinstance(answer, CwError) and answer.code in ended_codes
        ]

    def add_hosts(self) -> None:
        """Before the pause, count the destinations among the nodes that may run a pod's job."""
        self._change_hosts(without=())

    def settle_hosts(self, *, committed: bool) -> None:
        """Once every node has applied the outcome, drop those without a tree from a pod's hosts. If this
        fails, the job's next pod only has more nodes to ask.
        """
        old_nodes = set(self._job.nodes)
        new_nodes = {standby.node for standby in self.into.values()}
        vacated_nodes = {self._job.nodes[tree] for tree in self.into} if committed else new_nodes - old_nodes
        first_standby = self.into.get(0) if committed else None
        with dropping(CwError):
            self._change_hosts(vacated_nodes, first_standby)

    def _change_hosts(self, without: Iterable[str], first_standby: Standby | None = None) -> None:
        """On Kubernetes, add the destinations to the job's hosts: the nodes on which its pods may run.

        They are listed in `pods/JOB.json`, which coordinator/standby/pod_hosts.py describes.

        :param without: the nodes to remove from that list.
        :param first_standby: the new standby of tree 0, if that has moved.
        """
        store = open_store(self._executor.settings)
        if isinstance(store, KubernetesStore):
            new_nodes = {standby.node for standby in self.into.values()}
            dropped_nodes = set(without)

            def with_new_hosts(document: Document | None) -> Document | None:
                if not document:
                    return document
                nodes = {*document.get("nodes", ()), *new_nodes} - dropped_nodes
                changes: PodHostsJson = {"nodes": sorted(nodes)}
                if first_standby:
                    changes["standby"] = first_standby.place
                return {**document, **changes}

            store.update(f"pods/{self._job.id}.json", with_new_hosts)
