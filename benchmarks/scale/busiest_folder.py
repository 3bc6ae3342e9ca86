"""The prune of a large repository's busiest folder, beside a job of replicas and many other jobs.

The groups and folders of 2,048 nodes are the coordinator's, for invented samples. The cost of each chunk is
measured on one real group with small trees, and multiplied.
"""

from __future__ import annotations

import tempfile
import time
from collections import Counter
from dataclasses import replace
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.report import Row, against
from benchmarks.scale import clusters
from benchmarks.scale.costs import Cost
from benchmarks.scale.large_repository import LARGE_PACK_CHUNKS
from benchmarks.scale.locations import CountingBackend
from benchmarks.scale.maintenance import invent_tree
from cw_snapshot.coordinator.dataplane.dedup.groups import GROUP_SIZE, ChunkSample, choose_groups
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, node_manifests
from cw_snapshot.storage.maintenance.prune import PruneOptions, prune
from cw_snapshot.storage.maintenance.prune_deleter import DELETERS
from cw_snapshot.storage.read.reader import load_manifest
from cw_snapshot.storage.write.known_chunks import TreeHistory

_NODES = 2048
_SHARDS = (8, 64, 256)
"""Over how many nodes a replica of the model is sharded."""
_SHARED = 0.9
"""The part of a tree that its replicas have too."""
_OTHER_JOBS = 1000
_TAKES = 4
_SAMPLED_CHUNKS = 200
_MOST_MINUTES = 5
_JOB = "hsdp"


def _samples(shards: int, take: int) -> list[str]:
    def ids(count: int, *seed: int) -> list[bytes]:
        return [row.tobytes() for row in np.random.default_rng(seed).integers(0, 256, (count, 8), np.uint8)]

    shared = round(_SHARED * _SAMPLED_CHUNKS)
    samples = []
    for tree in range(_NODES):
        sample = ChunkSample()
        sample.add([*ids(shared, 1, take, tree % shards), *ids(_SAMPLED_CHUNKS - shared, 2, take, tree)])
        samples.append(sample.hex())
    return samples


def _trees_by_folder(shards: int) -> tuple[Counter[str], int]:
    """Return how many trees write into each folder, and how many takes have changed the groups."""
    groups = choose_groups(_NODES)
    changes = 0
    for take in range(_TAKES):
        before = groups
        groups = choose_groups(_NODES, _samples(shards, take), before)
        changes += groups != before
    folders = (
        TreeHistory(_JOB, group_number=number).folder for number, group in enumerate(groups) for _ in group
    )
    return Counter(folders), changes


def _take_of_replicas(repository: Repository, packs: int) -> Commit:
    """Each tree stores `packs` packs, and needs those of its whole group."""
    group = range(GROUP_SIZE)
    histories = [TreeHistory(_JOB, tree, group=group) for tree in group]
    parts = [
        invent_tree(repository, packs, history.tree, LARGE_PACK_CHUNKS, history) for history in histories
    ]
    chunks = np.concatenate([load_manifest(repository, part).chunks for part in parts])
    refs = [
        replace(
            invent_tree(repository, 1, GROUP_SIZE + history.tree, 1, history, chunks),
            locations=part.locations,
        )
        for history, part in zip(histories, parts, strict=True)
    ]
    return repository.commit(
        job=_JOB, incarnation=0, nodes=node_manifests(list(map(str, group)), refs, [group])
    )


def _take(repository: Repository, job: str) -> Commit:
    ref = invent_tree(repository, 4, 99, history=TreeHistory(job))
    return repository.commit(job=job, incarnation=0, nodes=node_manifests(["node"], [ref], ()))


def _prune(repository: Repository, backend: CountingBackend, folder: str = "") -> tuple[float, int]:
    """Return the CPU seconds and the requests of a prune."""
    seconds = []
    for _ in range(3):
        backend.requests = 0
        began = time.process_time()
        problems = prune(repository, PruneOptions(folders=(folder,) if folder else None)).problems
        seconds.append(time.process_time() - began)
        if problems:
            raise RuntimeError(problems)
    return median(seconds), backend.requests


def _busiest_folder(root: Path, packs: int) -> list[Row]:
    backend = CountingBackend(root / "replicas", create=True)
    repository = Repository.init(backend, large=True)
    _take_of_replicas(repository, packs)
    folder = TreeHistory(_JOB).folder
    alone, requests_alone = _prune(repository, backend, folder)
    other = _take(repository, "other")
    jobs = [f"other-{number}" for number in range(_OTHER_JOBS)]
    for job in jobs:
        repository.add_commit(replace(other, job=job), probe=False)
    beside, requests = _prune(repository, backend, folder)
    name = f"a folder's prune beside {_OTHER_JOBS:,} other jobs"
    rows = [against(name, [requests], [requests_alone], unit="requests", peer="alone", most=1.2)]

    # Each other job has one snapshot of one whole node.
    others = Counter(TreeHistory(job).folder for job in jobs)
    tree_seconds = alone / (GROUP_SIZE * GROUP_SIZE * packs * LARGE_PACK_CHUNKS) * clusters.CHUNKS
    node_packs = (
        clusters.STORED_GB * 1e9 / clusters.PACK_BYTES["large"] * (1 - _SHARED + _SHARED / GROUP_SIZE)
    )
    deletes = clusters.TAKES_AN_HOUR * node_packs * clusters.DELETE_SECONDS / DELETERS
    node_seconds = (clusters.KEPT + clusters.MARKED) * tree_seconds + deletes
    for shards in _SHARDS:
        trees, changes = _trees_by_folder(shards)
        seconds = beside + max(
            trees[folder] * node_seconds + others[folder] * tree_seconds for folder in trees
        )
        name = f"busiest folder, {shards} shards ({max(trees.values())} trees; regroupings: {changes})"
        rows.append(against(name, [seconds / 60], [_MOST_MINUTES], unit="min", peer="the goal", most=1))
    return rows


def _small_job(root: Path) -> Row:
    requests = []
    for large in (True, False):
        backend = CountingBackend(root / f"large-{large}", create=True)
        repository = Repository.init(backend, large=large)
        for _ in range(2):
            _take(repository, "small")
        requests.append([_prune(repository, backend)[1]])
    return against(
        "a large repository's prune with one small job", *requests, unit="requests", peer="ordinary", most=2
    )


def measure(quick: bool) -> list[Cost | Row]:
    with tempfile.TemporaryDirectory() as name:
        return [*_busiest_folder(Path(name), 20 if quick else 100), _small_job(Path(name))]
