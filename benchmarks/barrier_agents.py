"""Many agents in one process, without jobs: what they are told they have done at once.

They listen on one port of 127.0.0.1, and speak what real ones speak: gRPC with mutual TLS, a connection and a
stream for each. The port is printed when they can be called. The process ends with its standard input.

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
from typing import Any

import grpc

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.protocol.barrier import (
    RESTORE,
    TAKE,
    BarrierParticipant,
    Phase,
    PhaseCommand,
    Reaction,
    RunPhase,
    Vote,
)
from cw_snapshot.coordinator.protocol.messages.records import WriteStatsJson
from cw_snapshot.coordinator.protocol.messages.take import PredictionJson
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service
from cw_snapshot.snapshot.files.changes.rule import no_changes

_TAKE_RESULTS: dict[Phase, dict[str, Any]] = {
    Phase.OPEN: {
        "predicted": dict.fromkeys(PredictionJson.__annotations__.keys() - {"rates"}, 0),
        "findings": [],
        "processes": 1,
        "record": None,
        "original": {"pid": 1, "starttime": 0, "boot": ""},
    },
    Phase.SKELETON: {"unheld": [], "addresses": [], "unread_terminals": []},
    Phase.SHADOW: {"without_shadow": []},
    Phase.PAGES: {
        "manifest": "",
        "size": 0,
        "index": None,
        "locations": None,
        "metadata": None,
        "findings": [],
        "stats": dict.fromkeys(WriteStatsJson.__annotations__, 0),
        "extra_memory_bytes": 0,
        "seconds": 0,
    },
}
"""The least that the coordinator accepts as the result of each phase; also in the next table."""
_RESTORE_RESULTS: dict[Phase, dict[str, Any]] = {
    Phase.PLAN: {
        "owner": 0,
        "uids": [],
        "findings": [],
        "start_findings": [],
        "files": [],
        "later": {"checkpoints": [], "others": [], "unfinished": []},
        "changes": no_changes(),
    },
    Phase.PAGES: {"poured_bytes": 0},
    Phase.GO: {"pid": 1, "log_begin": 0},
    Phase.COMPLETE: {"notes": [], "log": "", "init": 1},
}


class Agents:
    """The gRPC methods of all agents. They can't tell which of them is called."""

    async def describe(self, _request: wire.DescribeRequest, _context: object) -> wire.NodeFacts:
        return wire.NodeFacts(version=this_build().version)

    async def operate(
        self, messages: AsyncIterator[wire.ToNode], _context: object
    ) -> AsyncIterator[wire.FromNode]:
        """One agent's part of one operation. With GO it tells when it had heard of each phase."""
        begin = (await anext(messages)).begin
        takes = begin.HasField("take")
        member = BarrierParticipant(begin.epoch, "a", TAKE if takes else RESTORE)
        heard: dict[str, float] = {}
        async for message in messages:
            if message.HasField("finish"):
                return
            if not message.HasField("command"):
                continue
            phase = Phase(message.command.phase)
            heard[phase] = time.monotonic()
            reactions: list[Reaction | None] = [member.command(PhaseCommand(message.command.epoch, phase))]
            while reactions:
                reaction = reactions.pop(0)
                if isinstance(reaction, RunPhase):
                    reactions += member.done(reaction.phase)
                elif isinstance(reaction, Vote):
                    result = (_TAKE_RESULTS if takes else _RESTORE_RESULTS).get(phase, {})
                    told = json.dumps(result | heard if phase is Phase.GO else result)
                    vote = wire.Vote(epoch=reaction.epoch, phase=reaction.phase, yes=reaction.yes, json=told)
                    yield wire.FromNode(vote=vote)


def _handlers(agents: Agents) -> list[grpc.GenericRpcHandler]:
    def coding(request: Any) -> dict[str, Any]:
        return {
            "request_deserializer": request.FromString,
            "response_serializer": lambda message: message.SerializeToString(),
        }

    methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
        "Describe": grpc.unary_unary_rpc_method_handler(agents.describe, **coding(wire.DescribeRequest)),
        "Operate": grpc.stream_stream_rpc_method_handler(agents.operate, **coding(wire.ToNode)),
    }
    names = (service.SERVICE, service.SERVICE_OF_ALL_VERSIONS)
    return [grpc.method_handlers_generic_handler(name, methods) for name in names]


async def main() -> None:
    server = grpc.aio.server(options=service.KEEPALIVE)
    server.add_generic_rpc_handlers(_handlers(Agents()))
    identity = TlsIdentity(*(Path(path) for path in sys.argv[1:4]))
    port = server.add_secure_port("127.0.0.1:0", identity.server())
    await server.start()
    print(port, flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    await server.stop(None)


if __name__ == "__main__":
    gc.disable()
    asyncio.run(main())
