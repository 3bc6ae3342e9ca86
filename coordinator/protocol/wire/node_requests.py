"""Convert the coordinator's requests to nodes, and their answers to each phase, to and from the messages of
agent.proto.
"""

from __future__ import annotations

import json
from dataclasses import asdict
from datetime import timedelta
from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.json_text import parse_json
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import Phase, Vote
from cw_snapshot.coordinator.protocol.migration_outcome import DecidingNode
from cw_snapshot.coordinator.protocol.node_requests import (
    AddressTables,
    GroupRequest,
    MigrationRole,
    NodeMigrationRequest,
    NodeRequest,
    NodeRestoreRequest,
    NodeTakeRequest,
)
from cw_snapshot.coordinator.protocol.transport import PhaseAnswer
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import remote_errors, service
from cw_snapshot.coordinator.protocol.wire.job_addresses import with_job_addresses
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.format.manifest import ManifestRef


def to_wire(request: NodeRequest, settings: Settings, *, gpu: bool) -> wire.Begin:
    """Encode a request as the first message to a participant. The caller adds the operation's number (epoch)
    and id, and the repository's key.

    :param gpu: the job uses GPUs.
    """
    # `protocol` is the lowest version that can serve the request. Each newer feature below raises it.
    begin = wire.Begin(
        job=request.job,
        tree=request.tree,
        repository=settings.repository or "",
        protocol=service.needed_protocol(gpu=gpu),
        uploads=settings.uploads,
    )
    if isinstance(request, NodeTakeRequest):
        if request.plan_only:
            begin.protocol = service.PLAN_PROTOCOL
        if request.nccl:
            begin.protocol = service.NCCL_PROTOCOL
        begin.pause_limit_seconds = deadlines.pause(settings.pause_limit, stop=request.stop).total_seconds()
        begin.take.CopyFrom(
            wire.BeginTake(
                root=request.root,
                stop=request.stop,
                force=request.force,
                compression=settings.compression.value,
                carry_bytes=settings.carry_size,
                gpu=request.gpu,
                gpu_custom_storage=settings.gpu_custom_storage,
                shelf=request.shelf,
                previous="" if request.previous is None else json.dumps(request.previous),
                nccl_seconds=request.nccl.total_seconds() if request.nccl else 0,
                plan_only=request.plan_only,
                digests_connections=request.digests_connections,
            )
        )
        if request.group:
            begin.protocol = service.GROUPS_PROTOCOL
            group = request.group
            begin.take.group.CopyFrom(wire.Group(trees=group.trees, host=group.host, key=group.key))
        return begin

    if isinstance(request, NodeMigrationRequest):
        needs_newer_agent = request.gpu or request.containers
        begin.protocol = service.GPU_MIGRATION_PROTOCOL if needs_newer_agent else service.MIGRATION_PROTOCOL
        begin.pause_limit_seconds = settings.pause_limit.total_seconds()
        begin.move.CopyFrom(_migration_to_wire(request))
        return begin

    assert request.addresses is not None, "trees on agents are placed"
    begin.pause_limit_seconds = deadlines.restored_hold(gpu=gpu).total_seconds()
    begin.restore.CopyFrom(
        wire.BeginRestore(
            manifest=request.manifest.digest,
            manifest_size=request.manifest.size,
            locations=request.manifest.peers,
            snapshot=request.snapshot,
            incarnation=request.incarnation,
            record=json.dumps(request.record),
            own_addresses=request.addresses.own,
            peer_addresses=request.addresses.peers,
            endpoints=request.addresses.endpoints,
            former_addresses=request.addresses.former,
            files=request.files.value,
            redirect_to=str(request.redirect_to or ""),
            trust=request.trust,
            plan_only=request.plan_only,
        )
    )
    if request.into:
        begin.protocol = service.CONTAINER_PROTOCOL
        begin.restore.into.CopyFrom(wire.Placeholder(**asdict(request.into)))
    return begin


def _migration_to_wire(request: NodeMigrationRequest) -> wire.BeginMove:
    addresses = request.addresses or AddressTables({}, {}, {}, {})
    return wire.BeginMove(
        role=request.role,
        nccl_seconds=request.nccl.total_seconds() if request.nccl else 0,
        plan_only=request.plan_only,
        decider=request.decider.node,
        decider_address=request.decider.address,
        decider_key=request.decider.key,
        decides=request.decides,
        link_host=request.link_host,
        more_link_hosts=request.more_link_hosts,
        link_key=request.link_key,
        former_digest=request.former_digest,
        trust=request.trust,
        own_addresses=addresses.own,
        peer_addresses=addresses.peers,
        endpoints=addresses.endpoints,
        former_addresses=addresses.former,
    )


def _address_tables(message: wire.BeginRestore | wire.BeginMove) -> AddressTables:
    return AddressTables(
        own=dict(message.own_addresses),
        peers=dict(message.peer_addresses),
        endpoints=dict(message.endpoints),
        former=dict(message.former_addresses),
    )


def from_wire(begin: wire.Begin) -> NodeRequest:
    """Decode the coordinator's first gRPC message of an operation into a request to take, restore or migrate
    one tree.
    """
    if begin.WhichOneof("kind") == "take":
        take = begin.take
        group = begin.take.group
        return NodeTakeRequest(
            begin.job,
            begin.tree,
            take.root,
            take.stop,
            take.force,
            take.gpu,
            take.plan_only,
            nccl=timedelta(seconds=take.nccl_seconds) or None,
            shelf=take.shelf,
            previous=json.loads(take.previous or "null"),
            group=GroupRequest(tuple(group.trees), group.host, group.key) if group.trees else None,
            digests_connections=take.digests_connections,
        )
    if begin.WhichOneof("kind") == "move":
        move = begin.move
        return NodeMigrationRequest(
            begin.job,
            begin.tree,
            MigrationRole(move.role),
            DecidingNode(move.decider, move.decider_address, move.decider_key),
            move.plan_only,
            move.decides,
            move.link_host,
            move.link_key,
            move.trust,
            _address_tables(move),
            begin.operation,
            nccl=timedelta(seconds=move.nccl_seconds) or None,
            more_link_hosts=tuple(move.more_link_hosts),
            containers=begin.protocol >= service.GPU_MIGRATION_PROTOCOL,
            former_digest=move.former_digest,
        )
    restore = begin.restore
    request = _restore_from_wire(begin, restore)
    return with_job_addresses(request, restore.job_addresses) if restore.job_addresses else request


def _restore_from_wire(begin: wire.Begin, restore: wire.BeginRestore) -> NodeRestoreRequest:
    into = restore.into
    return NodeRestoreRequest(
        job=begin.job,
        tree=begin.tree,
        snapshot=restore.snapshot,
        manifest=ManifestRef(restore.manifest, restore.manifest_size, peers=tuple(restore.locations)),
        incarnation=restore.incarnation,
        record=json.loads(restore.record or "{}"),
        files=FilePolicy(restore.files),
        redirect_to=Path(restore.redirect_to) if restore.redirect_to else None,
        trust=restore.trust,
        plan_only=restore.plan_only,
        addresses=_address_tables(restore),
        into=Placeholder(into.pid, into.starttime, into.tether) if restore.HasField("into") else None,
    )


def answer_of(vote: wire.Vote, node: str) -> PhaseAnswer:
    """Decode a participant's report of whether a phase succeeded, with its result or its error.

    :raises ValueError: the vote can't be read.
    """
    if vote.yes:
        return PhaseAnswer(Vote(vote.epoch, node, Phase(vote.phase), True), parse_json(vote.json))
    error = remote_errors.from_text(vote.json, node)
    why = error.message.removeprefix(f"{node}: ")  # the barrier adds the name
    return PhaseAnswer(Vote(vote.epoch, node, Phase(vote.phase), False, why), error=error)
