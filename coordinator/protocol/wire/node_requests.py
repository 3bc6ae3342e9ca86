"""Convert the coordinator's requests to nodes, and their answers to each phase, to and from the messages of
agent.proto.

A plain field that has the same name in a request and in its message crosses by itself. Only the fields whose
name or form differs on the wire are spelled out here.
"""

from __future__ import annotations

import json
from dataclasses import fields
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeVar

from cw_snapshot.coordinator.config.settings import Settings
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
from cw_snapshot.coordinator.protocol.wire import remote_errors
from cw_snapshot.coordinator.protocol.wire.job_addresses import decode_job_addresses
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.format.manifest import ManifestRef

_T = TypeVar("_T")
_PLAIN_TYPES = ("bool", "int", "str", "bytes", "tuple[int, ...]", "tuple[str, ...]")


def _plain_fields(source: object, request_type: Any, message_type: Any) -> dict[str, Any]:
    """Return the plain fields that a dataclass and a message share, from an instance of either."""
    values = {}
    for field in fields(request_type):
        if field.type in _PLAIN_TYPES and field.name in message_type.DESCRIPTOR.fields_by_name:
            value = getattr(source, field.name)
            values[field.name] = tuple(value) if str(field.type).startswith("tuple") else value
    return values


def _encode(request: object, message_type: type[_T], **other_fields: object) -> _T:
    return message_type(**_plain_fields(request, type(request), message_type), **other_fields)


def _decode(message: object, request_type: type[_T], **other_fields: object) -> _T:
    return request_type(**_plain_fields(message, request_type, type(message)), **other_fields)


def to_wire(request: NodeRequest, settings: Settings, *, gpu: bool) -> wire.Begin:
    """Encode a request as the first message to a participant. The caller adds the operation's number (epoch)
    and id, the repository's key, and for a restore the job's addresses (job_addresses.py).

    :param gpu: the job uses GPUs.
    """
    begin = wire.Begin(
        job=request.job,
        tree=request.tree,
        repository=settings.repository or "",
        uploads=settings.uploads,
    )
    if isinstance(request, NodeTakeRequest):
        begin.pause_limit_seconds = deadlines.pause(settings.pause_limit, stop=request.stop).total_seconds()
        begin.take.CopyFrom(
            _encode(
                request,
                wire.BeginTake,
                compression=settings.compression.value,
                carry_bytes=settings.carry_size,
                gpu_custom_storage=settings.gpu_custom_storage,
                previous="" if request.previous is None else json.dumps(request.previous),
                nccl_seconds=request.nccl.total_seconds() if request.nccl else 0,
            )
        )
        if request.group:
            begin.take.group.CopyFrom(_encode(request.group, wire.Group))
        return begin

    if isinstance(request, NodeMigrationRequest):
        begin.pause_limit_seconds = settings.pause_limit.total_seconds()
        begin.move.CopyFrom(_migration_to_wire(request))
        return begin

    assert request.addresses is not None, "trees on agents are placed"
    begin.pause_limit_seconds = deadlines.restored_hold(gpu=gpu).total_seconds()
    begin.restore.CopyFrom(
        _encode(
            request,
            wire.BeginRestore,
            manifest=request.manifest.digest,
            manifest_size=request.manifest.size,
            locations=request.manifest.peers,
            record=json.dumps({**request.record, "former_addresses": {}}),
            own_addresses=request.addresses.own,
            files=request.files.value,
            redirect_to=str(request.redirect_to or ""),
        )
    )
    if request.into:
        begin.restore.into.CopyFrom(_encode(request.into, wire.Placeholder))
    return begin


def _migration_to_wire(request: NodeMigrationRequest) -> wire.BeginMove:
    addresses = request.addresses or AddressTables({}, {}, {}, {})
    return _encode(
        request,
        wire.BeginMove,
        role=request.role,
        nccl_seconds=request.nccl.total_seconds() if request.nccl else 0,
        decider=request.decider.node,
        decider_address=request.decider.address,
        decider_key=request.decider.key,
        own_addresses=addresses.own,
        peer_addresses=addresses.peers,
        endpoints=addresses.endpoints,
        former_addresses=addresses.former,
    )


def _address_tables(message: wire.BeginMove) -> AddressTables:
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
        return _decode(
            take,
            NodeTakeRequest,
            job=begin.job,
            tree=begin.tree,
            nccl=timedelta(seconds=take.nccl_seconds) or None,
            previous=json.loads(take.previous or "null"),
            group=_decode(take.group, GroupRequest) if take.group.trees else None,
        )
    if begin.WhichOneof("kind") == "move":
        move = begin.move
        return _decode(
            move,
            NodeMigrationRequest,
            job=begin.job,
            tree=begin.tree,
            operation=begin.operation,
            role=MigrationRole(move.role),
            decider=DecidingNode(move.decider, move.decider_address, move.decider_key),
            addresses=_address_tables(move),
            nccl=timedelta(seconds=move.nccl_seconds) or None,
        )
    return _restore_from_wire(begin, begin.restore)


def _restore_from_wire(begin: wire.Begin, restore: wire.BeginRestore) -> NodeRestoreRequest:
    peers, endpoints, former, first, recorded = decode_job_addresses(restore.job_addresses)
    return _decode(
        restore,
        NodeRestoreRequest,
        job=begin.job,
        tree=begin.tree,
        manifest=ManifestRef(restore.manifest, restore.manifest_size, peers=tuple(restore.locations)),
        record={**json.loads(restore.record), "former_addresses": recorded},
        files=FilePolicy(restore.files),
        redirect_to=Path(restore.redirect_to) if restore.redirect_to else None,
        addresses=AddressTables(dict(restore.own_addresses), peers, endpoints, former, first),
        into=_decode(restore.into, Placeholder) if restore.HasField("into") else None,
    )


def answer_of(vote: wire.Vote, node: str) -> PhaseAnswer:
    """Decode a participant's report of whether a phase succeeded, with its result or its error.

    :raises ValueError: the vote can't be read.
    """
    if vote.yes:
        return PhaseAnswer(Vote(vote.epoch, node, Phase(vote.phase), True), json.loads(vote.json))
    error = remote_errors.from_text(vote.json, node)
    why = remote_errors.message_without_node(error)  # the barrier adds the name
    return PhaseAnswer(Vote(vote.epoch, node, Phase(vote.phase), False, why), error=error)
