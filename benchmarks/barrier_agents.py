"""Many agents in one process, without jobs: what they are told they have done at once.

They listen on one port of 127.0.0.1, and speak what real ones speak: gRPC with mutual TLS, a connection and a
stream for each. The first line of the standard input is a `SimulatedAgents` as JSON. The port is printed when
they can be called, and their traffic for each further line. The process ends with its standard input.

    python -m benchmarks.barrier_agents AUTHORITY CERTIFICATE KEY NUMBER
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc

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

_NICS = 8
_CLAIM = 64
"""The chunks in one claim."""
_TAKE_RESULTS: dict[Phase, dict[str, Any]] = {
    Phase.OPEN: {
        "predicted": dict.fromkeys(PredictionJson.__annotations__, 0),
        "findings": [],
        "processes": 1,
        "record": None,
        "original": {"pid": 1, "starttime": 0, "boot": ""},
    },
    Phase.SHADOW: {"without_shadow": []},
    Phase.PAGES: {
        "manifest": "",
        "size": 0,
        "index": None,
        "stats": dict.fromkeys(WriteStatsJson.__annotations__, 0),
        "extra_memory_bytes": 0,
        "seconds": 0,
    },
}
"""The least that the coordinator accepts as the result of each phase; also in the next table."""
_RESTORE_RESULTS: dict[Phase, dict[str, Any]] = {
    Phase.PLAN: {"findings": [], "files": []},
    Phase.PAGES: {"poured_bytes": 0},
    Phase.GO: {"pid": 1},
    Phase.COMPLETE: {"notes": [], "log": "", "init": 1},
}


@dataclass(frozen=True)
class SimulatedAgents:
    """What each agent reports."""

    results: dict[str, dict[str, Any]] = field(default_factory=dict)
    """Of a take, by phase."""
    chunks: int = 0
    """Claimed from the coordinator, if a take gives the tree no group."""
    reports: int = 0
    """The number of progress messages."""
    old: bool = False
    """They speak the last protocol without groups."""


class Agents:
    """The gRPC methods of all agents. They can't tell which of them is called."""

    def __init__(self, behaviour: SimulatedAgents, number: int) -> None:
        self._behaviour, self._number, self._described = behaviour, number, 0
        self.messages = self.nbytes = 0

    def counted(self, data: bytes) -> bytes:
        self.messages, self.nbytes = self.messages + 1, self.nbytes + len(data)
        return data

    async def describe(self, _request: wire.DescribeRequest, _context: object) -> wire.NodeFacts:
        """Each call gets other addresses, as if every operation ran on other nodes."""
        high, low = divmod(self._described, 250)
        self._described += 1
        networks = range(self._number * _NICS, (self._number + 1) * _NICS)
        interfaces = [
            wire.Interface(
                name=f"eth{nic}", addresses=[f"10.{n}.{high}.{low + 1}", f"fd00:{n}::1:{high}:{low}"]
            )
            for nic, n in enumerate(networks)
        ]
        protocol = service.GROUPS_PROTOCOL - 1 if self._behaviour.old else service.PROTOCOL
        return wire.NodeFacts(protocol=protocol, interfaces=interfaces)

    async def job(self, _request: wire.JobQuery, _context: object) -> wire.JobFacts:
        return wire.JobFacts(state=wire.JobFacts.RUNNING)

    async def ask(self, _request: wire.Question, _context: object) -> wire.Reply:
        return wire.Reply(json=json.dumps({"sockets": 0}))

    async def operate(
        self, messages: AsyncIterator[wire.ToNode], _context: object
    ) -> AsyncIterator[wire.FromNode]:
        """One agent's part of one operation. With GO it tells when it had heard of each phase."""
        begin = (await anext(messages)).begin
        takes = begin.HasField("take")
        member = BarrierParticipant(begin.epoch, "a", TAKE if takes else RESTORE)
        if begin.take.group.trees[:1] == [begin.tree]:
            yield wire.FromNode(claims_port=1)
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
                    for sent in self._pages(begin) if phase is Phase.PAGES else ():
                        yield sent
                    reactions += member.done(reaction.phase)
                elif isinstance(reaction, Vote):
                    result = _RESTORE_RESULTS.get(phase, {})
                    if takes:
                        result = _TAKE_RESULTS.get(phase, {}) | self._behaviour.results.get(phase, {})
                    told = json.dumps(result | heard if phase is Phase.GO else result)
                    vote = wire.Vote(epoch=reaction.epoch, phase=reaction.phase, yes=reaction.yes, json=told)
                    yield wire.FromNode(vote=vote)

    def _pages(self, begin: wire.Begin) -> Iterator[wire.FromNode]:
        chunks, reports = self._behaviour.chunks, self._behaviour.reports
        if begin.HasField("take") and not begin.take.HasField("group"):
            for request in range(chunks // _CLAIM):
                yield wire.FromNode(claim=wire.Claim(request=request, chunks=os.urandom(32 * _CLAIM)))
        for done in range(reports):
            yield wire.FromNode(progress=wire.Progress(done_bytes=done, total_bytes=reports))


def _handler(agents: Agents) -> grpc.GenericRpcHandler:
    def coding(request: Any) -> dict[str, Any]:
        return {
            "request_deserializer": lambda data: request.FromString(agents.counted(data)),
            "response_serializer": lambda message: agents.counted(message.SerializeToString()),
        }

    methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
        "Describe": grpc.unary_unary_rpc_method_handler(agents.describe, **coding(wire.DescribeRequest)),
        "Job": grpc.unary_unary_rpc_method_handler(agents.job, **coding(wire.JobQuery)),
        "Ask": grpc.unary_unary_rpc_method_handler(agents.ask, **coding(wire.Question)),
        "Operate": grpc.stream_stream_rpc_method_handler(agents.operate, **coding(wire.ToNode)),
    }
    return grpc.method_handlers_generic_handler(service.SERVICE, methods)


async def main() -> None:
    agents = Agents(SimulatedAgents(**json.loads(sys.stdin.readline())), int(sys.argv[4]))
    server = grpc.aio.server(options=service.KEEPALIVE)
    server.add_generic_rpc_handlers([_handler(agents)])
    identity = TlsIdentity(*(Path(path) for path in sys.argv[1:4]))
    port = server.add_secure_port("127.0.0.1:0", identity.server())
    await server.start()
    print(port, flush=True)
    while await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline):
        print(json.dumps([agents.messages, agents.nbytes]), flush=True)
        agents.messages = agents.nbytes = 0
    await server.stop(None)


if __name__ == "__main__":
    gc.disable()
    asyncio.run(main())
