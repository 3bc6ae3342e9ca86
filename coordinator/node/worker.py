"""The process that does one operation on one node, for an agent.

Each operation has its own process, so a hang or crash affects no other. If the worker dies, the tree's guard
repairs the job. The worker talks to its agent over a socket. If that closes before the operation ends, the
worker undoes its part.

This module sets the operation up, and `worker_loop.py` runs it.

    python -I -m cw_snapshot.coordinator.node.worker FD NODE
"""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import cache, partial
from typing import TYPE_CHECKING

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.config.settings import Settings, load_settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import NodeCache
from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations, NearestFirstBackend
from cw_snapshot.coordinator.dataplane.cache.repeating_backend import RepeatingBackend
from cw_snapshot.coordinator.dataplane.cache.write_backend import WriteBehindBackend
from cw_snapshot.coordinator.dataplane.request_limits import request_limits
from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.logs.operation_id import set_thread_operation
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.host.resource_limits import (
    forbid_core_dumps,
    raise_descriptor_limit,
    refuse_low_limits,
)
from cw_snapshot.coordinator.host.signals import ignore_signals
from cw_snapshot.coordinator.node import programs, spawner
from cw_snapshot.coordinator.node.leftover_helpers import AGENT_VERSION
from cw_snapshot.coordinator.node.participants import participant_for
from cw_snapshot.coordinator.node.phases.participant import OperationContext, Participant
from cw_snapshot.coordinator.node.wire_checks import check_begin
from cw_snapshot.coordinator.node.worker_loop import OperationWorker
from cw_snapshot.coordinator.protocol.barrier import (
    BarrierParticipant,
)
from cw_snapshot.coordinator.protocol.node_requests import NodeTakeRequest
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service
from cw_snapshot.coordinator.protocol.wire.frames import FramedSocket
from cw_snapshot.coordinator.protocol.wire.node_requests import from_wire
from cw_snapshot.coordinator.records.directory import BusyError, job_lock
from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.coordinator.records.jobs.migration_files import PREPARED_FILE
from cw_snapshot.coordinator.records.jobs.user_view import user_tree_store
from cw_snapshot.coordinator.records.operations.recording import Operation, operation
from cw_snapshot.coordinator.records.requester import act_for
from cw_snapshot.errors import CwError
from cw_snapshot.errors.versions import UNSTATED_VERSION, VersionDiffersError
from cw_snapshot.snapshot.criu import binary, images
from cw_snapshot.snapshot.native import bundle_dir
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import MasterKey
from cw_snapshot.storage.format.compression import Compression
from cw_snapshot.storage.write.refusing_broker import RefusingBroker

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.operation_types import OperationDetails

_PARTICIPANT_MODULES = tuple(
    f"cw_snapshot.coordinator.node.phases.{name}"
    for name in (
        "restore",
        "nccl_take",
        "migration.source",
        "migration.destination",
        "migration.staying",
    )
)
"""The modules that implement a node's side of each operation. A worker imports only the one it needs; the
process that forks the workers imports all in advance.
"""


def participant_of(
    begin: wire.Begin, worker: OperationWorker, settings: Settings, op: Operation
) -> Participant:
    """Return the participant that carries out `begin`, the coordinator's first message of an operation, with
    access to the repository and this node's cache.
    """
    keys = [MasterKey(begin.repository_key)] if begin.repository_key else []
    context = OperationContext(
        settings_for(begin, settings),
        user_tree_store(settings.state_dir, begin.tree, caller_context.ordinary_uid()),
        partial(Repository.open, begin.repository, keys),
        RefusingBroker(),
        worker.progress,
        op,
        name=f"{op.id}.{worker.node}.{begin.tree}",  # nodes of a lab share /dev/shm
        confer=worker.exchange,
        repeats=worker.repeats,
    )
    request = from_wire(begin)
    if isinstance(request, NodeTakeRequest) and request.group:
        group = worker.join_group(request.group, request.tree)
        context = replace(context, broker=group, group=group)

    node_cache = NodeCache.of(worker.node, settings)
    if begin.take.shelf:  # a take into the cache's entry of that name
        entry = node_cache.entry(begin.job, begin.take.shelf)
        uploads = request_limits(context.settings)
        write_behind = cache(
            lambda: WriteBehindBackend(
                begin.repository, entry, *uploads, worker.repeats, is_save=begin.take.stop
            )
        )
        context = replace(
            context, repository=lambda: Repository.open(write_behind(), keys), behind=write_behind
        )
    elif isinstance(request, NodeTakeRequest):  # a take straight into the repository
        repeating = cache(lambda: RepeatingBackend(open_backend(begin.repository), worker.repeats.allows))
        context = replace(context, repository=lambda: Repository.open(repeating(), keys))
    elif begin.restore.whereabouts or (begin.HasField("restore") and node_cache.entries(begin.job)):
        node_cache.end_prefetches(begin.job)
        locations = CacheLocations(begin.job, peers={}, objects={})
        if begin.restore.whereabouts:  # what the other nodes' caches have
            locations = CacheLocations(**json.loads(begin.restore.whereabouts))
        open_caches = partial(NearestFirstBackend, begin.repository, locations, worker.node, node_cache)
        nearest_first = open_caches()
        context = replace(
            context,
            repository=partial(Repository.open, nearest_first, keys),
            open_caches=open_caches,
            source_bytes=nearest_first.source_bytes,
        )
    return participant_for(request, context)


def settings_for(begin: wire.Begin, settings: Settings) -> Settings:
    """Return this node's settings for one operation, overridden by those that the coordinator sends to all
    nodes, such as the repository, the pause limit and the compression.
    """
    compression = begin.take.compression
    return replace(
        settings,
        repository=begin.repository or settings.repository,
        max_pause=timedelta(seconds=begin.pause_limit_seconds),
        compression=Compression(compression) if compression else settings.compression,
        carry_size=begin.take.carry_bytes if begin.take.HasField("carry_bytes") else settings.carry_size,
        gpu_custom_storage=begin.take.gpu_custom_storage or settings.gpu_custom_storage,
        uploads=begin.uploads or settings.uploads,
    )


def tree_lock(begin: wire.Begin, settings: Settings) -> AbstractContextManager[None]:
    """Return this node's lock on a tree, to hold for one operation. The coordinator's lock on the job is not
    enough: a dead coordinator releases it while this node may still be undoing the operation.

    :raises BusyError: another operation on the tree is not over yet.
    """
    if service.is_plan(begin):
        return nullcontext()
    lock = tree_store(settings.state_dir, begin.tree).lock_path(begin.job)
    if lock.with_name(PREPARED_FILE).exists():
        why = (
            "the job's tree on this node waits for the outcome of a migration: "
            f"run `cw-snapshot settle {begin.job}`"
        )
        raise BusyError(job=begin.job, evidence=[why])
    return job_lock(lock, begin.job)


def load_criu_messages() -> None:
    """Import the protobuf classes of the bundled criu, for all workers. The spawner notices when their files
    are replaced. Any other criu is left for each worker to find, because a bundle may be installed later.
    """
    with dropping(CwError, OSError, ImportError):  # the worker that needs them reports why
        if binary.bundled_criu(bundle_dir()):
            binary.rpc()
            images.load_restore_messages()
            images.message("pagemap", "pagemap_entry")


def _refuse_agent_of_other_version(node: str) -> None:
    """An agent that was not restarted after an upgrade starts its workers from the new files."""
    agents_version = os.environ.get(AGENT_VERSION, UNSTATED_VERSION)
    if agents_version != this_build().version:
        raise VersionDiffersError(versions={node: agents_version}, ours=this_build().version)


def main(arguments: Sequence[str]) -> int:
    """The worker's entry point. Exits with 0 even if the operation failed, because the error has been sent to
    the coordinator.
    """
    set_up_logging("worker")
    if arguments[0] == spawner.SPAWNER:
        ignore_signals()
        load_criu_messages()
        return spawner.serve(arguments, main, _PARTICIPANT_MODULES)

    fd, node, *_ = arguments
    frames = FramedSocket(socket.socket(fileno=int(fd)))
    raise_descriptor_limit()
    ignore_signals()  # it exits cleanly when its agent does
    first = frames.receive(wire.ToNode())  # the agent says who calls, or which program this is to be
    if first is None:
        return 2
    order = json.loads(first.reply)
    if isinstance(order, list):
        frames.close()
        programs.become(programs.ProgramOrder(*order))
        return 0
    message = frames.receive(wire.ToNode())
    if message is None or message.WhichOneof("body") != "begin":
        return 2
    act_for(order)

    begin = message.begin
    set_thread_operation(begin.operation)
    kind = "plan" if service.is_plan(begin) else begin.WhichOneof("kind").replace("move", "migrate")
    phases = from_wire(begin).phases
    worker = OperationWorker(frames, BarrierParticipant(begin.epoch, node, phases))
    try:
        _refuse_agent_of_other_version(node)
        check_begin(begin)
        settings = load_settings(os.environ, {})
        refuse_low_limits()
        name = f"{begin.operation}.{begin.tree}"
        part: OperationDetails = {"part_of": begin.operation, "tree": begin.tree}
        with (
            tree_lock(begin, settings),
            operation(settings, kind, begin.job, part, nodes=[worker.node], name=name) as op,
        ):
            worker.run(participant_of(begin, worker, settings, op))
            op.failure = worker.failure
    except Exception as error:
        worker.refuse(phases[0], error)
    return 0


if __name__ == "__main__":
    forbid_core_dumps()
    sys.exit(main(sys.argv[1:]))
