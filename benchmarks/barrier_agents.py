"""Many agents in one process, without jobs: what they are told they have done at once.

They listen on one port of 127.0.0.1, and speak what real ones speak: gRPC with mutual TLS, a connection and a
stream for each. The port is printed when they can be called; the process ends with its standard input.

    python -m benchmarks.barrier_agents AUTHORITY CERTIFICATE KEY
"""

from __future__ import annotations

import asyncio
import gc
import json
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

import grpc

from cw_snapshot.coordinator.protocol.barrier import (
    TAKE,
    BarrierParticipant,
    Phase,
    PhaseCommand,
    Reaction,
    RunPhase,
    Vote,
)
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service


async def describe(_request: wire.DescribeRequest, _context: object) -> wire.NodeFacts:
    return wire.NodeFacts(protocol=service.PROTOCOL)


async def operate(messages: AsyncIterator[wire.ToNode], _context: object) -> AsyncIterator[wire.FromNode]:
    """One agent's part of one operation. With its last votes it tells when it had heard of each phase."""
    begin = (await anext(messages)).begin
    member = BarrierParticipant(begin.epoch, "a", TAKE)
    heard: dict[str, float] = {}
    async for message in messages:
        if message.WhichOneof("body") != "command":
            return
        phase = Phase(message.command.phase)
        heard[phase] = time.monotonic()
        reactions: list[Reaction | None] = [member.command(PhaseCommand(message.command.epoch, phase))]
        while reactions:
            reaction = reactions.pop(0)
            if isinstance(reaction, RunPhase):
                reactions += member.done(reaction.phase)
            elif isinstance(reaction, Vote):
                told = json.dumps(heard if phase is Phase.GO else {})
                vote = wire.Vote(epoch=reaction.epoch, phase=reaction.phase, yes=reaction.yes, json=told)
                yield wire.FromNode(vote=vote)


async def main() -> None:
    server = grpc.aio.server(options=service.KEEPALIVE)
    methods = {
        "Describe": grpc.unary_unary_rpc_method_handler(
            describe,
            request_deserializer=wire.DescribeRequest.FromString,
            response_serializer=wire.NodeFacts.SerializeToString,
        ),
        "Operate": grpc.stream_stream_rpc_method_handler(
            operate,
            request_deserializer=wire.ToNode.FromString,
            response_serializer=wire.FromNode.SerializeToString,
        ),
    }
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service.SERVICE, methods)])
    identity = TlsIdentity(*(Path(path) for path in sys.argv[1:4]))
    port = server.add_secure_port("127.0.0.1:0", identity.server())
    await server.start()
    print(port, flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    await server.stop(None)


if __name__ == "__main__":
    gc.disable()
    asyncio.run(main())
