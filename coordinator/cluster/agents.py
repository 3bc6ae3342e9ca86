"""The nodes of a cluster, and the gRPC client for their agents.

Each `*_call` method of `AgentClient` only prepares a call, so that many can be made together (`calls/`). The
method without that suffix makes the call and waits for it. In a large cluster, calls go through relays:
agents that forward them to a group of other nodes (docs/internals/agents.md#relays).
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

import grpc

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.config.cluster_file import ClusterFile
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.logs.operation_id import current_operation
from cw_snapshot.coordinator.node.jobs.logs import LogBlock
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.checks import check, type_arguments
from cw_snapshot.coordinator.protocol.messages.topics import AnswerT, QuestionT, Topic
from cw_snapshot.coordinator.protocol.port_probe import ProbeResult, probe
from cw_snapshot.coordinator.protocol.relay.relay_pb2 import RelayedCall, RelayedEnd
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import remote_errors, service
from cw_snapshot.coordinator.records.requester import identify_requester, origin
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.versions import UNSTATED_VERSION, VersionDiffersError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.node.monitoring.plugin_replies import ProcessNetStats
    from cw_snapshot.coordinator.protocol.relay.groups import RelayRoutes
    from cw_snapshot.coordinator.protocol.relay.link import RelayedStream, RelayLink
    from cw_snapshot.coordinator.records.jobs.standbys import StandbyDecision

_log = logging.getLogger(__name__)
CALL_TIMEOUT = timedelta(seconds=10)
"""Timeout for calls that an agent answers immediately."""
_SETTLE_TIMEOUT = timedelta(seconds=3)
"""The timeout for asking an agent whether a migration was committed. It is short, because a paused job may be
waiting for the other nodes' answers.
"""
DIRECT_NODES = 128
"""The most nodes that are called without relays."""
_T = TypeVar("_T")
_P = ParamSpec("_P")
_DEFAULT_WITNESS_COUNT = 5
_PROBED_AT_ONCE = 128
_TLS_FAILURES = {
    "Hostname Verification|is not in peer certificate": "its certificate is another node's",
    "certificate has expired": "its certificate has expired, or its authority's certificate has",
    "certificate is not yet valid": "its certificate is not valid yet, by this machine's clock",
    "unsupported certificate purpose": "its certificate is not for a server",
    "CERTIFICATE_VERIFY_FAILED": "its certificate is from an authority that this machine does not trust",
    # In TLS 1.3 a client has finished its handshake before the server checks it, and gRPC sends no alert.
    "^failed to connect(?!.*(andshake|remote host)).*(Socket closed|reset by peer|Broken pipe)|ALERT_": (
        "it closes the connection on seeing this machine's certificate; it may trust another "
        "authority, or have a wrong clock"
    ),
}
"""Patterns in gRPC's text about a failed call, and what each says about the agent."""


class NoClusterError(CwError):
    """This command needs a cluster file, and none is configured.

    Fix: set CW_SNAPSHOT_CLUSTER to a cluster file. `cw-snapshot cluster init` sets up a new cluster, and
    `cw-snapshot lab up` prints a lab's file.
    """

    code = "no-cluster"
    exit_code = ExitCode.USAGE


class NodeUnknownError(CwError):
    """The cluster has no node {node}; it has {nodes}.

    Fix: name one of these nodes. If the node was added later, copy the newer cluster file to this machine.
    """

    code = "node-unknown"
    exit_code = ExitCode.NOT_FOUND


class NodeUnreachableError(CwError):
    """The agent of node {node} at {address} does not answer: {why}

    Fix: check the node and the network to it. `cw-snapshot agent` must be running there.
    """

    code = "node-unreachable"
    exit_code = ExitCode.ABORTED
    timed_out = False
    """Whether the call ran out of time, so that the agent may only be slow."""


class NodeCertificateError(NodeUnreachableError):
    """Node {node} answers at {address}, but TLS fails: {why}.

    Fix: check that this address belongs to the node. Check that the node has the ca.pem, node.pem and
    node.key that `cw-snapshot cluster issue` made for it (docs/guides/cluster.md). The node's jobs may still
    be running.

    As with any agent that can't be asked, the node's jobs may still run.
    """

    code = "node-certificate"


@dataclass(frozen=True, slots=True)
class Cluster:
    """The agents' addresses and our TLS identity."""

    nodes: Mapping[str, str]
    """Name of each node, and HOST:PORT of its agent."""
    identity: TlsIdentity
    witnesses: Mapping[str, str] = field(default_factory=dict)
    """Name and HOST:PORT of the nodes that are the witnesses of new leases."""
    zones: Mapping[str, str] = field(default_factory=dict)
    """The zone or rack of the nodes for which the cluster file names one."""
    unreachable: Mapping[str, CwError] = field(default_factory=dict)
    """The nodes that are not called, each with the error that calls to it get (see `reachability.py`)."""
    unready: frozenset[str] = frozenset()
    """The nodes that are probably down. They are called only if their kernel answers at once."""

    @classmethod
    def load(cls, path: Path) -> Cluster:
        """Read a cluster file.

        :raises ClusterFileError: it is not a valid cluster file.
        """
        file = ClusterFile.load(path)
        witnesses = list(file.nodes)[:_DEFAULT_WITNESS_COUNT] if file.witnesses is None else file.witnesses
        identity = TlsIdentity(file.authority, file.certificate, file.key)
        witness_addresses = {node: file.nodes[node] for node in witnesses}
        return cls(file.nodes, identity, witness_addresses, file.zones, unready=frozenset(file.unready))

    def only(self, nodes: Iterable[str]) -> Cluster:
        """Return the cluster with only these nodes. Unknown names are ignored."""
        return replace(self, nodes={node: self.nodes[node] for node in nodes if node in self.nodes})

    def address(self, node: str) -> str:
        """Return HOST:PORT of a node's agent.

        :raises NodeUnknownError: there is no such node.
        """
        if node not in self.nodes:
            raise NodeUnknownError(node=node, nodes=nodes_text(list(self.nodes)))
        return self.nodes[node]

    def host(self, node: str) -> str:
        """Return the host of :meth:`address`, without the brackets of an IPv6 address."""
        return self.address(node).rpartition(":")[0].strip("[]")

    def with_own_connections(self) -> Cluster:
        """Return a cluster whose `connect` opens new connections, so that leaving its block ends the caller's
        streams. This class always does that; the subclass in `connections/kept.py` shares connections.
        """
        return self

    def new_clients(
        self, nodes: Sequence[str], options: Sequence[tuple[str, int]] = ()
    ) -> dict[str, AgentClient]:
        """As :meth:`connect`, but the caller must close the clients."""
        addresses = {node: self.address(node) for node in dict.fromkeys(nodes)}
        credentials = self.identity.client()
        who = _requester()
        errors = {**self._still_down(addresses), **self.unreachable}
        return {
            node: AgentClient(node, address, credentials, options, self.identity, errors.get(node), who)
            for node, address in addresses.items()
        }

    def _still_down(self, nodes: Iterable[str]) -> dict[str, CwError]:
        """Probe the unready ones among these nodes, and return an error for each that does not react.

        A large cluster always has a dead node, for which each round of calls would wait its whole time limit.
        """
        suspects = [node for node in nodes if node in self.unready and node not in self.unreachable]
        if not suspects:
            return {}
        with runtime.thread_pool(_PROBED_AT_ONCE) as pool:
            results = list(pool.map(lambda node: probe(self.nodes[node], deadlines.UNREADY_PROBE), suspects))
        why = "it is not ready in Kubernetes, and accepts no connection"
        return {
            node: NodeUnreachableError(node=node, address=self.nodes[node], why=why)
            for node, result in zip(suspects, results, strict=True)
            if result is ProbeResult.NONE
        }

    @contextmanager
    def connect(
        self, nodes: Sequence[str], options: Sequence[tuple[str, int]] = ()
    ) -> Iterator[dict[str, AgentClient]]:
        """Open a client for the agent of each of these nodes, and close them afterwards.

        :param options: gRPC options that replace the usual ones.
        """
        clients = self.new_clients(nodes, options)
        is_garbage = False
        try:
            yield clients
        except GeneratorExit:
            # The garbage collector is closing this generator, and will free the channels too. It may run on
            # the event loop's thread, where `close_all` would wait for that same loop.
            is_garbage = True
            raise
        finally:
            if not is_garbage:
                close_all(clients.values())


def _requester() -> str:
    return json.dumps(origin() | identify_requester())


def _unchanged(reply: Any) -> Any:
    return reply


@dataclass(slots=True)
class AgentCall(Generic[_T]):
    """A unary call that is not made yet. Call it, or give many to :func:`ask_all`, which needs no thread for
    them and can use relays.
    """

    client: AgentClient
    method: str
    request: Any
    limit: timedelta
    parse: Callable[[Any], _T] = _unchanged

    def __call__(self) -> _T:
        follow_renewal([self.client])
        return runtime.wait_for(self.directly())

    async def directly(self) -> _T:
        return self.parse(await self.client.call_async(self.method, self.request, self.limit))


def _as_blocking_method(prepare: Callable[_P, AgentCall[_T]]) -> Callable[_P, _T]:
    """Return a method that makes the call which `prepare` returns."""

    def call(*arguments: _P.args, **keywords: _P.kwargs) -> _T:
        return prepare(*arguments, **keywords)()

    return call


class AgentClient:
    """Calls the agent of one node over gRPC. It connects at its first direct call.

    :param identity: has the credentials for connecting again, which differ after a renewal.
    :param known_error: what each unary call raises at once, because the node is known not to answer.
    :param who: JSON that names the user for whom we call.
    """

    def __init__(
        self,
        node: str,
        address: str,
        credentials: grpc.ChannelCredentials,
        options: Sequence[tuple[str, int]] = (),
        identity: TlsIdentity | None = None,
        known_error: CwError | None = None,
        who: str = "",
    ) -> None:
        self.node = node
        self.address = address
        self.identity = identity
        self.known_error = known_error
        self.who = who or _requester()
        self.metadata = service.metadata(self.who)
        self.relayed_streams: list[RelayedStream] = []
        self.credentials = credentials
        self._options = options
        self._channels: dict[grpc.ChannelCredentials, grpc.aio.Channel] = {}
        """Channels with older credentials stay open, since other threads may be calling on them."""
        self._was_unreachable = False
        self._is_closed = False

    @property
    def channel(self) -> grpc.aio.Channel:
        """The channel for new calls, which the first use opens. Use it on the event loop."""
        self._cancel_if_closed()
        credentials = self.credentials
        if credentials not in self._channels:
            options = service.client_options(self.node, self._options)
            self._channels[credentials] = runtime.open_channel(self.address, credentials, options)
        return self._channels[credentials]

    @property
    def state(self) -> grpc.ChannelConnectivity:
        channel = self._channels.get(self.credentials)
        return channel.get_state() if channel else grpc.ChannelConnectivity.IDLE

    @property
    def has_failed(self) -> bool:
        """Whether a call has got no answer, or gRPC waits before it dials again."""
        return self._was_unreachable or self.state is grpc.ChannelConnectivity.TRANSIENT_FAILURE

    def _cancel_if_closed(self) -> None:
        """Cancel a call that begins after `close`, just as `close` cancelled the calls that were running."""
        if self._is_closed:
            raise asyncio.CancelledError

    async def close(self) -> None:
        self._is_closed = True
        for stream in self.relayed_streams:
            stream.cancel()
        for channel in self._channels.values():
            await channel.close()

    def describe_call(
        self, job: str = "", limit: timedelta = CALL_TIMEOUT, epoch: int = 0
    ) -> AgentCall[wire.NodeFacts]:
        """Ask for the node's cw-snapshot version, network interfaces and running jobs. An agent of
        another version answers too (`versions.py`).

        :param job: the node also reports whether this job runs there, and the sequence number (epoch) of its
            newest operation.
        :param epoch: from now on, the node refuses to start, restore or end the job for a command with a
            lower epoch (see `fencing.py`).
        """
        return AgentCall(self, "Describe", wire.DescribeRequest(job=job, epoch=epoch), limit)

    def start_call(self, request: wire.StartRequest) -> AgentCall[wire.JobFacts]:
        return AgentCall(self, "Start", request, CALL_TIMEOUT)

    def job_call(self, job: str, tree: int, limit: timedelta = CALL_TIMEOUT) -> AgentCall[wire.JobFacts]:
        return AgentCall(self, "Job", wire.JobQuery(job=job, tree=tree), limit)

    def log(self, job: str, tree: int, offset: int, tail: int | None) -> LogBlock:
        """Read one block of a tree's log.

        :param tail: start this many lines from the end; None to use `offset`.
        """
        request = wire.LogQuery(job=job, tree=tree, offset=offset, tail_lines=tail)
        block: wire.LogBlock = AgentCall(self, "Log", request, CALL_TIMEOUT)()
        return LogBlock(block.data, block.offset, block.ended, block.path)

    def links_call(self, job: str, tree: int) -> AgentCall[list[ProcessNetStats]]:
        """Ask for the traffic statistics that our NCCL net plugin keeps in each process of a tree
        (coordinator/node/monitoring/nic_usage.py).
        """
        request = wire.JobQuery(job=job, tree=tree)
        return AgentCall(self, "Links", request, CALL_TIMEOUT, lambda facts: json.loads(facts.processes))

    def end_call(
        self,
        job: str,
        tree: int,
        grace: timedelta,
        incarnation: int | None = None,
        epoch: int = 0,
        *,
        stops_job: bool = False,
    ) -> AgentCall[wire.JobFacts]:
        """Stop a tree, with SIGKILL after `grace`.

        :param incarnation: stop only this one; None for any.
        :param epoch: the node refuses if it has seen a higher one; 0 for no check.
        :param stops_job: the whole job is being stopped, so its containers must not roll it back.
        """
        request = wire.EndRequest(job=job, grace_seconds=grace.total_seconds(), tree=tree, epoch=epoch)
        request.stops_job = stops_job
        request.incarnation = incarnation or 0
        request.exact = incarnation is not None
        return AgentCall(self, "End", request, CALL_TIMEOUT + 2 * grace)

    def settle_call(self, operation: str, verdict: str | None) -> AgentCall[wire.SettleFacts]:
        """Ask whether the node knows a migration to be committed or aborted, and whether the node's tree is
        still paused, waiting for that outcome.

        :param verdict: an outcome for the node to record, unless it has recorded one already.
        """
        request = wire.SettleRequest(operation=operation, verdict=verdict)
        return AgentCall(self, "Settle", request, _SETTLE_TIMEOUT)

    def answer_call(self, standby: str, decision: StandbyDecision) -> AgentCall[wire.Nothing]:
        """Send a decision, such as to start the job, to the waiting standby with this key."""
        return AgentCall(
            self, "Answer", wire.StandbyAnswer(standby=standby, json=json.dumps(decision)), CALL_TIMEOUT
        )

    def notice(self, job: str) -> None:
        """Forward a preemption notice to the standby of the job's tree 0, which runs on this node."""
        AgentCall(self, "Notice", wire.JobQuery(job=job, tree=0), CALL_TIMEOUT)()

    describe = _as_blocking_method(describe_call)
    start = _as_blocking_method(start_call)
    job = _as_blocking_method(job_call)
    links = _as_blocking_method(links_call)
    end = _as_blocking_method(end_call)
    settle = _as_blocking_method(settle_call)

    def ask_call(
        self, topic: Topic[QuestionT, AnswerT], question: QuestionT, limit: timedelta = CALL_TIMEOUT
    ) -> AgentCall[AnswerT]:
        request = wire.Question(topic=topic, json=json.dumps(question))
        return AgentCall(self, "Ask", request, limit, partial(self._parse_answer, topic=topic))

    def ask(
        self, topic: Topic[QuestionT, AnswerT], question: QuestionT, limit: timedelta = CALL_TIMEOUT
    ) -> AnswerT:
        """Send the agent a typed question, and return its answer. `topic` is the kind of question, one of
        those in coordinator/protocol/messages/topics.py.
        """
        return self.ask_call(topic, question, limit)()

    async def ask_async(
        self, topic: Topic[QuestionT, AnswerT], question: QuestionT, limit: timedelta
    ) -> AnswerT:
        """As :meth:`ask`, for :func:`ask_at_once`."""
        return await self.ask_call(topic, question, limit).directly()

    def _parse_answer(self, reply: wire.Reply, topic: Topic[QuestionT, AnswerT]) -> AnswerT:
        answer: AnswerT = json.loads(reply.json)
        _, answer_type = type_arguments(topic)
        check(answer, answer_type, f"The answer of {self.node} about {str(topic)!r}")
        return answer

    async def call_async(self, name: str, request: Any, limit: timedelta) -> Any:
        """Call a unary method of the agent, and return its reply.

        :raises NodeUnreachableError: there is no answer.
        :raises RemoteError: the call failed on the node.
        """
        if self.known_error:
            raise self.known_error.with_traceback(None)
        # Never the request itself: it may hold a key or a job's environment.
        call_name = f"{name} {request.topic}" if isinstance(request, wire.Question) else name
        _log.debug("call %s to %s", call_name, self.node)
        metadata = service.metadata(self.who, current_operation())
        try:
            call = service.call(self.channel, name, service.service_for(request))
            return await call(request, timeout=limit.total_seconds(), metadata=metadata)
        except grpc.RpcError as error:
            failure = self.error_of(error)
            self._was_unreachable |= isinstance(failure, NodeUnreachableError)
            _log.debug("call %s to %s has failed: %s", call_name, self.node, failure.message)
            raise failure from error

    def error_of(self, error: grpc.RpcError) -> CwError:
        """Convert the error of a failed gRPC call into a `CwError`: the one that the agent raised, or one
        saying that the agent has another version, fails in TLS, or is unreachable.
        """
        call: Any = error  # grpc.aio errors carry the call's status
        return self._error_of_status(call.code(), call.details() or "")

    def relayed_call(self, method: str, request: Any, seconds: float = 0) -> RelayedCall:
        """Return what a relay needs to call this agent as we would."""
        self._cancel_if_closed()
        return RelayedCall(
            node=self.node,
            address=self.address,
            method=method,
            who=self.who,
            operation=current_operation(),
            timeout_seconds=seconds,
            request=request.SerializeToString(),
        )

    def relayed_error(self, end: RelayedEnd, link: RelayLink) -> CwError:
        """As :meth:`error_of`, for a call through a relay. If the relay is lost, the error blames it."""
        if end.number in link.lost_calls:
            why = f"{_failure_reason(link.failure)}; it relayed the calls to other nodes"
            return NodeUnreachableError(node=link.node, address=link.address, why=why)
        return self._error_of_status(grpc.StatusCode[end.code], end.details)

    def _error_of_status(self, code: grpc.StatusCode, details: str) -> CwError:
        if code is grpc.StatusCode.FAILED_PRECONDITION:
            return remote_errors.from_text(details, self.node)
        if code is grpc.StatusCode.UNIMPLEMENTED:
            return VersionDiffersError(versions={self.node: UNSTATED_VERSION}, ours=this_build().version)
        for pattern, why in _TLS_FAILURES.items():
            if re.search(pattern, details):
                return NodeCertificateError(node=self.node, address=self.address, why=why)
        unreachable = NodeUnreachableError(node=self.node, address=self.address, why=_failure_reason(details))
        unreachable.timed_out = code is grpc.StatusCode.DEADLINE_EXCEEDED or "Deadline Exceeded" in details
        return unreachable


def _failure_reason(details: str) -> str:
    """Return the short reason why a gRPC call got no answer, without the addresses and nested prefixes that
    gRPC puts around it.
    """
    reason = details.rpartition("remote host: ")[2]
    return re.sub(r"(getsockopt\(SO_ERROR\)|connect): ", "", reason) or "no reason is given"


def follow_renewal(clients: Iterable[AgentClient]) -> None:
    """Give the clients without a connection our newest certificates."""
    by_identity = defaultdict(list)
    for client in clients:
        if client.identity and client.state is not grpc.ChannelConnectivity.READY:
            by_identity[client.identity].append(client)
    for identity, unconnected in by_identity.items():
        with dropping(CwError):  # the call's own failure says more
            credentials = identity.client()
            for client in unconnected:
                client.credentials = credentials


def close_all(clients: Iterable[AgentClient]) -> None:
    async def close() -> None:
        for client in clients:
            await client.close()

    runtime.wait_for(close())


def relays_for(clients: Iterable[AgentClient]) -> RelayRoutes | None:
    """Return the routes through relays to these agents, or None if the agents are to be called directly."""
    callable_clients = [client for client in clients if not client.known_error]
    nodes = {client.node: client.address for client in callable_clients}
    if len(nodes) <= DIRECT_NODES:
        return None
    first_client = callable_clients[0]
    if first_client.identity is None:
        return None
    from cw_snapshot.coordinator.protocol.relay.groups import RelayRoutes

    with dropping(CwError):  # the direct calls' own failure says more
        return RelayRoutes(nodes, first_client.identity, first_client.who)
    return None
