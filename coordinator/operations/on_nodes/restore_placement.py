"""Gather what placement.py needs for a restore on nodes, and check that the nodes suit the job."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.dataplane.outlines import outlines_of_trees, whole_outlines
from cw_snapshot.coordinator.operations import gpu_targets
from cw_snapshot.coordinator.operations.containers import old_tree, place_into
from cw_snapshot.coordinator.operations.executor import Executor, RestorePlacement
from cw_snapshot.coordinator.operations.on_nodes.agents import ConnectedAgents
from cw_snapshot.coordinator.operations.placement import OldTree, PlacementError
from cw_snapshot.coordinator.operations.remembered_addresses import keep_remembered
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.protocol.messages.summary import job_of, summary_of
from cw_snapshot.coordinator.protocol.messages.take import TreeOutline
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.snapshot.network.tcp import resets
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit


def place_on_nodes(
    request: RestoreRequest,
    commit: Commit,
    repository: Repository,
    nodes: Sequence[str],
    executor: Executor,
    cluster: Cluster,
    agents: ConnectedAgents,
) -> RestorePlacement:
    """Work out the job's new addresses, given each tree's node. The caller fills in the incarnation."""
    # An outline is a short form of a tree's metadata. It leaves out the connections within the job, so
    # the whole metadata is read below if those turn out to matter.
    outlines = outlines_of_trees(repository, commit)
    old_trees = _old_trees(commit, outlines)
    # A job of one machine has no earlier nodes or addresses.
    job = ClusterJob.of_commit(commit) or ClusterJob(
        commit.job, commit.incarnation, nodes=[], command=[], started=""
    )
    management = agents.management
    former_addresses = job.former_addresses
    placement = place_into(
        old_trees, nodes, agents.interfaces, former_addresses, request.into, management=management
    )
    if placement.needs_all_sockets:
        old_trees = _old_trees(commit, whole_outlines(repository, commit))
        placement = place_into(
            old_trees, nodes, agents.interfaces, former_addresses, request.into, management=management
        )

    gpu = any("gpus" in outline for outline in outlines)
    if gpu:
        _check_gpu_targets(executor, cluster, commit, outlines, nodes)

    outside = resets.external_connections([tree.sockets for tree in old_trees])
    placement = placement.after_migrations(job, old_trees).with_first_addresses(job.first_addresses)
    uses_addresses_of_nodes = all(target.interfaces is None for target in request.into)
    if uses_addresses_of_nodes:
        placement = keep_remembered(placement, old_trees, job, agents.interfaces)
        evidence = agents.ports_of_others(commit.job, placement.redirects, nodes)
        if evidence:
            error = PlacementError(nodes=nodes_text(executor.nodes), evidence=evidence)
            error.fix = "end that program, or give each tree the node on which it was started."
            raise error
    return RestorePlacement(nodes, incarnation=0, placement=placement, gpu=gpu, outside=outside)


def _check_gpu_targets(
    executor: Executor, cluster: Cluster, commit: Commit, trees: Sequence[TreeOutline], nodes: Sequence[str]
) -> None:
    """Raise if a node that is new to the job lacks a needed GPU check, or splits an NVLink domain."""
    record = executor.store.cluster.find(commit.job)
    nodes_of_job = {*(tree.node for tree in commit.nodes), *(record.nodes if record else ())}
    labels = job_of(summary_of(commit)).get("labels", {})
    gpu_targets.require_verdicts(labels, cluster, sorted(set(nodes) - nodes_of_job), executor.settings)
    gpu_targets.require_nvlink_domains(gpu_targets.domains_in(trees), cluster, nodes, executor.settings)


def _old_trees(commit: Commit, outlines: Sequence[TreeOutline]) -> list[OldTree]:
    interfaces = summary_of(commit).get("interfaces", {})
    management = summary_of(commit).get("management", {})
    return [
        old_tree(tree.node, interfaces.get(tree.node, {}), outline, management.get(tree.node))
        for tree, outline in zip(commit.nodes, outlines, strict=True)
    ]
