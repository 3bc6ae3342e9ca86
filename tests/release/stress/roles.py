"""The roles of the random test, for today's storage and that of 56b7c01c. Each call does one operation."""

import functools

import numpy as np
from contents import SIZE, content, weights

from cw_snapshot.errors import CwError
from cw_snapshot.storage.catalog import pins, trash
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionPolicy
from cw_snapshot.storage.format.commit import node_manifests
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.maintenance.prune import PruneOptions
from cw_snapshot.storage.maintenance.prune import prune as run_prune
from cw_snapshot.storage.read.bytes_streams import BytesSource
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write import writer
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory, previous_commit, tree_of
from cw_snapshot.storage.write.safe_commit import NodeChecks, commit_safely
from cw_snapshot.tensors import chain, streams
from cw_snapshot.tensors.following import MemoryCopy, VersionReader
from cw_snapshot.tensors.layout import Piece
from cw_snapshot.tensors.publishing import VersionWriter
from cw_snapshot.tensors.series import Series

SIZES = writer.WriterSizes(read_unit=1 << 20, pack_target=64 << 10)
GROUPINGS = [[[0, 1, 2]], [[0], [1], [2]], [[0], [1, 2]], [[0, 2], [1]]]
PIECES = [Piece.of_whole(f"part{rank}", "uint8", (SIZE,)) for rank in range(2)]


def open_repository(folder, hour):
    trash.SHORTEST_GRACE, chain.MAX_PATCHES = hour, 6
    writer.WriterSizes = streams.WriterSizes = lambda: SIZES
    return Repository.open(folder)


def take(actor):
    repository, step, checks = actor.repository, actor.step(), NodeChecks()
    history = TreeHistory("job", 0, tree_of(previous_commit(repository, "job"), 0))
    broker = KnownChunks(repository, history, LocalBroker(ChunkIndex(())))
    actor.stall_at_times()
    with writer.TreeWriter(repository, broker, threads=1, memory=128 << 20) as tree:
        tree.add_stream("memory", BytesSource(content(0, step)), "memory", SIZE)
        ref = tree.finish({})
    checks.packs_exist = tree.packs_exist()
    actor.stall_at_times()
    fields = {"job": "job", "incarnation": 0, "summary": {"label": str(step)}}
    nodes, indexes = node_manifests(["node"], [ref], [[0]]), [ref.index] if ref.index else []
    commit_safely(repository, relied_on=checks, nodes=nodes, indexes=indexes, **fields)


def take_groups(actor):
    """Three trees, of which two are equal. Their groups change, and with those their folders."""
    take_in_groups(actor, actor.dice.choice(["wide", "wider"]), actor.dice.choice(GROUPINGS))


def take_in_groups(actor, job, groups, numbered=False):
    repository, step, checks = actor.repository, actor.step(), NodeChecks(packs_exist=True)
    before, refs = previous_commit(repository, job), {}
    for place, group in enumerate(groups):
        claimed = LocalBroker(ChunkIndex(()))
        for number in group:
            broker = KnownChunks(
                repository,
                TreeHistory(job, number, tree_of(before, number), group, *[place] * numbered),
                claimed,
            )
            with writer.TreeWriter(repository, broker, threads=1, memory=128 << 20) as tree:
                tree.add_stream("memory", BytesSource(content(number % 2, step)), "memory", SIZE)
                refs[number] = tree.finish({})
            checks.packs_exist &= tree.packs_exist()
    actor.stall_at_times()
    nodes = node_manifests(
        [f"n{tree}" for tree in sorted(refs)], [refs[tree] for tree in sorted(refs)], groups
    )
    fields = {"job": job, "incarnation": 0, "summary": {"label": str(step)}}
    commit_safely(repository, relied_on=checks, nodes=nodes, **fields)


def save(actor):
    """Under one of two names, which several processes share."""
    series, step = Series(actor.repository, actor.dice.choice("ab"), EntryKind.CHECKPOINT), actor.step()
    ranks = [series.write(rank, {piece: content(rank, step)}, {}) for rank, piece in enumerate(PIECES)]
    actor.stall_at_times()
    series.commit(ranks, str(step), actor.dice.randint(1, 3))


@functools.cache
def _publisher(actor):
    series = Series(actor.repository, "weights", EntryKind.WEIGHTS)
    return VersionWriter(series, keep_last=actor.dice.randint(1, 3))


def publish(actor):
    version = actor.dice.randrange(10**6)
    _publisher(actor).publish(lambda: {PIECES[0]: weights(version)}, version)
    _publisher(actor).maintain()
    actor.stall_at_times()


def prune(actor):
    dice = actor.dice
    policy = RetentionPolicy(last=dice.choice([0, 1, 3]))
    options = PruneOptions(
        policy, grace=actor.hour, most_unused=dice.random(), repack_located=dice.random() < 0.3
    )
    return _counts(run_prune(actor.repository, options, sizes=SIZES))


def prune_folder(actor):
    """One folder of a large repository, as an agent does."""
    dice = actor.dice
    folders = sorted({digest[:2] for digest in actor.repository.list_packs()})
    options = PruneOptions(
        grace=actor.hour,
        most_unused=dice.random(),
        repack_located=dice.random() < 0.3,
        folders=tuple(dice.sample(folders, min(len(folders), 1))),
    )
    return _counts(run_prune(actor.repository, options, sizes=SIZES))


def _counts(result):
    refused = [str(problem) for problem in result.problems if problem.code == "folder-not-pruned"]
    counts = {"deleted packs": result.deleted, "repacks": int(result.copied_bytes > 0)}
    return counts | ({"faults": 1, "details": refused} if refused else {})


def pin_or_remove(actor):
    repository = actor.repository
    for ref in pins.list_pins(repository):
        if actor.dice.random() < 0.3:
            pins.unpin(repository, ref)
    for ref in actor.dice.sample(refs := repository.list_snapshots(), min(len(refs), 1)):
        pins.pin(repository, ref) if actor.dice.random() < 0.5 else repository.delete_snapshot(ref)


def read(actor):
    for ref in actor.dice.sample(refs := actor.repository.list_snapshots(), min(len(refs), 1)):
        check(actor.repository, ref)


def check(repository, ref):
    """Raise AssertionError if the entry is listed and can't be read, or has other bytes than were stored."""
    error = None
    for _ in range(2):  # a reader that was stopped for hours may have to begin again
        try:
            assert _is_right(repository, repository.read_commit(ref)), f"{ref.name} has wrong bytes"
            return
        except CwError as raised:
            error = raised
    assert repository.backend.head(ref.name) is None, f"{ref.name} can't be read: {error}"


def _is_right(repository, commit):
    label, kind = int(commit.summary["label"]), kind_of(commit)
    if kind is EntryKind.SNAPSHOT:
        found = [TreeReader(repository, node.ref).read_file("memory") for node in commit.nodes]
        return found == [content(number % 2, label).tobytes() for number in range(len(found))]
    series = Series(repository, commit.job, kind)
    if kind is EntryKind.CHECKPOINT:
        arrays = {piece: np.zeros(SIZE, np.uint8) for piece in PIECES}
        series.open(commit).read(arrays)
        return all(np.array_equal(arrays[piece], content(rank, label)) for rank, piece in enumerate(PIECES))
    reader, copy = VersionReader(series, commit), MemoryCopy()
    reader.update(copy)
    return np.array_equal(copy.holding(reader.version.state, reader.tensors)[PIECES[0]], weights(label))
