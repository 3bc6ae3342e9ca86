"""Decides which nodes can restore a saved job, and for how long it waits for them.

This only steers the job. The restore makes its own checks, so a node of which we know nothing is not avoided.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import Cluster, NoClusterError
from cw_snapshot.coordinator.cluster.calls.rounds import ask_each
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.manifests import metadata_of_tree
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.messages.checkup import NODE_KIND, NodeKind, NodeKindQuestion
from cw_snapshot.coordinator.records.commands import digest
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.recovery.resume import cached
from cw_snapshot.coordinator.recovery.resume.attempts import newest_good
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import refusals
from cw_snapshot.snapshot.gpu.cuda import OTHER_GPUS_SINCE
from cw_snapshot.snapshot.images.metadata.platform_info import compare_machines
from cw_snapshot.snapshot.tree_metadata import GpuDeviceJson, PlatformJson, TreeMetadata
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit

SHORTEST_WAIT = 300.0
"""In seconds. Slurm itself lets a requeued job wait for two minutes."""
LONGEST_WAIT = 3600.0
_ANSWER_TIME = timedelta(seconds=10)
_MOST_TREES_READ = 8
_DRIVER_LIBRARY = re.compile(r"/libcuda\.so\.(\d{3}\.[\d.]+)$")


def steering_seconds(saved_seconds: float, *, may_have_checkpoint: bool) -> float:
    """Return how long a job waits for nodes that fit: as long as it would need to repeat its saved work.

    :param may_have_checkpoint: it has handled its signal, so a start from the top may lose nothing.
    """
    return SHORTEST_WAIT if may_have_checkpoint else min(max(saved_seconds, SHORTEST_WAIT), LONGEST_WAIT)


@dataclass(frozen=True, slots=True)
class TreeNeeds:
    """What one tree of a snapshot needs of its node."""

    platform: PlatformJson
    gpus: Sequence[GpuDeviceJson] = ()
    driver: str = ""
    """The version of the driver's library that the tree has mapped; it works with no other kernel module."""

    @classmethod
    def of(cls, metadata: TreeMetadata) -> TreeNeeds:
        if "gpu" not in metadata:
            return cls(metadata["platform"])
        node_gpus = metadata["gpu"]["gpus"]
        gpus = [gpu for gpu in node_gpus if gpu["uuid"] in metadata.get("job_gpus", metadata["gpu"]["bytes"])]
        paths = [file["path"] for file in metadata["files"]]
        # A library of CUDA's forward compatibility has another version than the kernel module.
        libraries = [_DRIVER_LIBRARY.search(path) for path in paths if "/compat/" not in path]
        return cls(metadata["platform"], gpus, next((match[1] for match in libraries if match), ""))

    def why_unfit(self, kind: NodeKind) -> str:
        """Return why a node can't restore the tree; empty if nothing speaks against it."""
        for refusal in refusals(compare_machines(self.platform, kind["platform"], kind["ignored_flags"])):
            return f"{refusal.code} {refusal.evidence}".strip()
        if not (self.gpus and kind["gpus"]):
            return ""
        missing_models = _models(self.gpus) - _models(kind["gpus"])
        if missing_models:
            return f"no {min(missing_models)[0]}"
        if self.driver and self.driver != kind["driver"]:
            return f"driver {kind['driver']}, not {self.driver}"
        has_other_gpus = not _uuids(self.gpus) <= _uuids(kind["gpus"])
        if has_other_gpus and _needs_same_gpus(kind):
            return f"driver {kind['driver']} can't restore onto other GPUs"
        return ""


def _models(gpus: Iterable[GpuDeviceJson]) -> set[tuple[str, int]]:
    return {(gpu["name"], gpu["total"]) for gpu in gpus}


def _uuids(gpus: Iterable[GpuDeviceJson]) -> set[str]:
    return {gpu["uuid"] for gpu in gpus}


def _needs_same_gpus(kind: NodeKind) -> bool:
    release = kind["driver"].partition(".")[0]
    return release.isdecimal() and int(release) < OTHER_GPUS_SINCE


def kind_name(kind: NodeKind) -> str:
    """Return a digest that is the same for nodes which restore the same snapshots."""
    platform = kind["platform"]
    processor = [platform.get(key) for key in ("machine", "instructions", "page_size", "sve_bits", "criu")]
    gpus = sorted(_uuids(kind["gpus"])) if _needs_same_gpus(kind) else []
    return digest(
        str([processor, kind["ignored_flags"], sorted(_models(kind["gpus"])), kind["driver"], gpus])
    )


@dataclass(frozen=True, slots=True)
class SnapshotNeeds:
    """What a job's newest snapshot needs."""

    trees: Sequence[TreeNeeds]
    """Of a sample of its nodes."""
    node_count: int
    saved_seconds: float
    """From the job's first start until the snapshot."""

    def unfit(self, kinds: Mapping[str, NodeKind]) -> dict[str, str]:
        """Return the nodes that can restore none of the trees, each with the reason."""
        # Thousands of nodes have a few kinds.
        names = {node: kind_name(kind) for node, kind in kinds.items()}
        examples = {names[node]: kind for node, kind in kinds.items()}
        reasons = {name: [tree.why_unfit(kind) for tree in self.trees] for name, kind in examples.items()}
        return {node: reasons[name][0] for node, name in names.items() if all(reasons[name])}

    def fitting(self, kinds: Mapping[str, NodeKind]) -> set[str]:
        """Return the nodes that are known to fit."""
        needs_gpus = all(tree.gpus for tree in self.trees)
        candidates = {node for node, kind in kinds.items() if kind["gpus"] or not needs_gpus}
        return candidates - self.unfit(kinds).keys()


def needs_of(repository: Repository, job: str, owner: str, settings: Settings) -> SnapshotNeeds | None:
    """Return what a job's newest good snapshot needs; None if it has none."""
    for ref in newest_good(repository, job, owner)[:1]:
        return _needs_of_commit(repository, repository.read_commit(ref))
    if not (settings.cluster and settings.cache_size):
        return None
    # Its only snapshot may be a save that awaits its upload.
    with cached.own_snapshots(settings, job, owner, silent=()) as sources:
        return (
            _needs_of_commit(sources.repository, sources.snapshots[0].commit) if sources.snapshots else None
        )


def _needs_of_commit(repository: Repository, commit: Commit) -> SnapshotNeeds:
    trees = list({tree.node: tree for tree in commit.nodes}.values())
    sample = trees[:: -(-len(trees) // _MOST_TREES_READ)]
    with runtime.thread_pool(len(sample)) as pool:
        metadata = list(pool.map(lambda tree: metadata_of_tree(repository, tree.ref), sample))
    taken_at = commit.created.timestamp()
    saved_seconds = taken_at - metadata[0].get("began", taken_at)
    return SnapshotNeeds(list(map(TreeNeeds.of, metadata)), len(trees), saved_seconds)


def kinds_of(cluster: Cluster, nodes: Collection[str]) -> dict[str, NodeKind]:
    """Ask nodes what kind they are. Those that don't tell are left out."""
    with cluster.connect([node for node in nodes if node in cluster.nodes]) as clients:
        questions = {node: (client, NodeKindQuestion()) for node, client in clients.items()}
        answers = ask_each(NODE_KIND, questions, _ANSWER_TIME, only_reads=True)
    return {node: kind for node, kind in answers.items() if not isinstance(kind, CwError)}


def unfit_for_move(settings: Settings, job: ClusterJob, candidates: Set[str]) -> dict[str, str]:
    """Return the candidates that are not known to be able to restore a running job, each with the reason."""
    if settings.cluster is None:
        raise NoClusterError()
    needs = needs_of(open_repository(settings), job.id, job.owner, settings)
    kinds = kinds_of(Cluster.load(settings.cluster), {*candidates, job.nodes[0]})
    unfit = dict.fromkeys(candidates - kinds.keys(), "has no agent that answers")
    if needs:
        return unfit | {node: f"can't restore it: {why}" for node, why in needs.unfit(kinds).items()}
    # Without a snapshot, only the kind of its present nodes is known to fit.
    own_kind = kind_name(kinds[job.nodes[0]]) if job.nodes[0] in kinds else ""
    others = (node for node, kind in kinds.items() if kind_name(kind) != own_kind)
    return unfit | dict.fromkeys(others, "is of another kind, and no snapshot shows that it fits")
