"""The roles of the random test with the storage of 97428dd, whose takes reuse whatever the index has."""

from contents import SIZE, content

from cw_snapshot.storage import trash, writer
from cw_snapshot.storage.broker import LocalBroker
from cw_snapshot.storage.commit import NodeManifest
from cw_snapshot.storage.memory import BytesSource
from cw_snapshot.storage.prune import PruneOptions
from cw_snapshot.storage.prune import prune as run_prune
from cw_snapshot.storage.repository import Repository
from cw_snapshot.storage.retention import RetentionPolicy
from cw_snapshot.storage.timely import commit_in_time

SIZES = writer.WriterSizes(read_unit=1 << 20, pack_target=64 << 10)


def open_repository(folder, hour):
    trash.SHORTEST_GRACE = hour
    return Repository.open(folder)


def take(actor):
    repository, step = actor.repository, actor.step()
    index = repository.load_index()
    actor.stall_at_times()
    with writer.TreeWriter(repository, LocalBroker(index), threads=1, memory=128 << 20, sizes=SIZES) as tree:
        tree.add_stream("memory", BytesSource(content(0, step)), "memory", SIZE)
        ref = tree.finish({})
    nodes, indexes = [NodeManifest("node", ref.digest, ref.size)], [ref.index] if ref.index else []
    summary = {"label": str(step)}
    commit_in_time(
        repository, index=index, nodes=nodes, job="old", incarnation=0, indexes=indexes, summary=summary
    )


def prune(actor):
    options = PruneOptions(RetentionPolicy(last=actor.dice.choice([0, 2])), grace=actor.hour)
    return {"deleted packs": run_prune(actor.repository, options, sizes=SIZES).deleted}
