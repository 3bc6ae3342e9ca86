"""The nodes of a cluster, and calling their agents."""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import grpc

from cw_snapshot.coordinator.config.cluster_file import ClusterFile
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.logs.operation_id import current_operation
from cw_snapshot.coordinator.node.jobs.logs import LogBlock
from cw_snapshot.coordinator.protocol.messages.checks import check, type_arguments
from cw_snapshot.coordinator.protocol.messages.topics import AnswerT, QuestionT, Topic
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import remote_errors, service
from cw_snapshot.coordinator.records.requester import identify_requester, origin
from cw_snapshot.errors import CwError, ExitCode

_log = logging.getLogger(__name__)
CALL_TIMEOUT = timedelta(seconds=10)
"""Timeout for calls that an agent answers immediately."""
_SETTLE = timedelta(seconds=3)
"""The timeout for asking an agent whether a migration was committed. It is short, because a paused job may be
waiting for the other nodes' answers.
"""
_WITNESSES = 5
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


class AgentTooOldError(CwError):
    """The agent of node {node} is too old for this command.

    Fix: install the same version of cw-snapshot on all nodes, and restart the agents.
    """

    code = "agent-too-old"
    exit_code = ExitCode.REFUSED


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

    @classmethod
    def load(cls, path: Path) -> Cluster:
        """Read a cluster file.

        :raises ClusterFileError: it is not a valid cluster file.
        """
        file = ClusterFile.load(path)
        witnesses = list(file.nodes)[:_WITNESSES] if file.witnesses is None else file.witnesses
        identity = TlsIdentity(file.authority, file.certificate, file.key)
        return cls(file.nodes, identity, {node: file.nodes[node] for node in witnesses}, file.zones)

    def only(self, nodes: Iterable[str]) -> Cluster:
        """Return the cluster with only these nodes. Unknown names are ignored."""
        return replace(self, nodes={node: self.nodes[node] for node in nodes if node in self.nodes})

    def address(self, node: str) -> str:
        """Return HOST:PORT of a node's agent.

        :raises NodeUnknownError: there is no such node.
        """
        if node not in self.nodes:
            raise NodeUnknownError(node=node, nodes=", ".join(self.nodes))
        return self.nodes[node]

    def host(self, node: str) -> str:
        """Return the host of :meth:`address`, without the brackets of an IPv6 address."""
        return self.address(node).rpartition(":")[0].strip("[]")

    def with_own_connections(self) -> Cluster:
        """Return the cluster whose `connect` shares nothing (see `connections/kept.py`), so that leaving it
        ends the caller's streams.
        """
        return self

    @contextmanager
    def connect(
        self, nodes: Sequence[str], options: Sequence[tuple[str, int]] = ()
    ) -> Iterator[dict[str, AgentClient]]:
        """Open a client for the agent of each of these nodes, and close them afterwards.

        :param options: gRPC options that replace the usual ones.
        """
        addresses = {node: self.address(node) for node in dict.fromkeys(nodes)}
        credentials = self.identity.client()
        clients = {
            node: AgentClient(
                node, at, credentials, options, self.identity.client, self.unreachable.get(node)
            )
            for node, at in addresses.items()
        }
        is_garbage = False
        try:
            yield clients
        except GeneratorExit:
            # The collector may run on the event loop, which can't wait for itself. It frees the channels too.
            is_garbage = True
            raise
        finally:
            if not is_garbage:
                close_all(clients.values())


class AgentClient:
    """Calls the agent of one node over gRPC.

    :param reload: returns the credentials for connecting again, which differ after a renewal.
    :param known_error: what each unary call raises at once, because the node is known not to answer.
    """

    def __init__(
        self,
        node: str,
        address: str,
        credentials: grpc.ChannelCredentials,
        options: Sequence[tuple[str, int]] = (),
        reload: Callable[[], grpc.ChannelCredentials] | None = None,
        known_error: CwError | None = None,
    ) -> None:
        self.node = node
        self._known_error = known_error
        self._was_unreachable = False
        self.address = address
        self.metadata = ((service.WHO, json.dumps(origin() | identify_requester())),)
        # The certificate must be this node's, not just any from the same authority.
        name = ("grpc.ssl_target_name_override", node)
        # https_proxy is set for traffic leaving the cluster; gRPC would send calls to agents there too.
        chosen = dict([*service.KEEPALIVE, *options, ("grpc.enable_http_proxy", 0)])
        self._open = partial(_channel, address, options=[*chosen.items(), name])
        self._credentials, self._reload, self._called = credentials, reload, False
        self._channels = [runtime.wait_for(self._open(credentials))]

    @property
    def channel(self) -> grpc.aio.Channel:
        return self._channels[-1]

    @property
    def has_failed(self) -> bool:
        """Whether a call has got no answer, or gRPC waits before it dials again."""
        return self._was_unreachable or self.channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE

    async def close(self) -> None:
        for channel in self._channels:
            await channel.close()

    def describe(self, job: str = "", limit: timedelta = CALL_TIMEOUT, epoch: int = 0) -> wire.NodeFacts:
        """Ask for the node's cw-snapshot version, network interfaces and running jobs.

        :param job: the node also reports whether this job runs there, and the sequence number (epoch) of its
            newest operation.
        :param epoch: from now on, the node refuses to start, restore or end the job for a lower one.
        """
        facts: wire.NodeFacts = self._call("Describe", wire.DescribeRequest(job=job, epoch=epoch), limit)
        return facts

    def start(self, request: wire.StartRequest) -> wire.JobFacts:
        facts: wire.JobFacts = self._call("Start", request, CALL_TIMEOUT)
        return facts

    def job(self, job: str, tree: int, limit: timedelta = CALL_TIMEOUT) -> wire.JobFacts:
        facts: wire.JobFacts = self._call("Job", wire.JobQuery(job=job, tree=tree), limit)
        return facts

    def log(self, job: str, tree: int, offset: int, tail: int | None) -> LogBlock:
        """Read one block of a tree's log.

        :param tail: start this many lines from the end; None to use `offset`.
        """
        request = wire.LogQuery(job=job, tree=tree, offset=offset, tail_lines=tail)
        found: wire.LogBlock = self._call("Log", request, CALL_TIMEOUT)
        return LogBlock(found.data, found.offset, found.ended, found.path)

    def links(self, job: str, tree: int) -> list[dict[str, Any]]:
        """Ask for the traffic statistics that our NCCL net plugin keeps in each process of a tree
        (coordinator/node/monitoring/nic_usage.py).
        """
        found: wire.LinkFacts = self._call("Links", wire.JobQuery(job=job, tree=tree), CALL_TIMEOUT)
        processes: list[dict[str, Any]] = json.loads(found.processes)
        return processes

    def end(
        self,
        job: str,
        tree: int,
        grace: timedelta,
        incarnation: int | None = None,
        epoch: int = 0,
        *,
        stops_job: bool = False,
    ) -> wire.JobFacts:
        """Stop a tree, with SIGKILL after `grace`.

        :param incarnation: stop only this one; None for any. Older agents take 0 for any too.
        :param epoch: the node refuses if it has seen a higher one; 0 for no check.
        :param stops_job: the whole job is being stopped, so its containers must not roll it back.
        """
        request = wire.EndRequest(job=job, grace_seconds=grace.total_seconds(), tree=tree, epoch=epoch)
        request.stops_job = stops_job
        request.incarnation, request.exact = incarnation or 0, incarnation is not None
        facts: wire.JobFacts = self._call("End", request, CALL_TIMEOUT + 2 * grace)
        return facts

    def settle(self, operation: str, verdict: str | None) -> wire.SettleFacts:
        """Ask whether the node knows a migration to be committed or aborted, and whether the node's tree is
        still paused, waiting for that outcome.

        :param verdict: an outcome for the node to record, unless it has recorded one already.
        """
        request = wire.SettleRequest(operation=operation, verdict=verdict)
        facts: wire.SettleFacts = self._call("Settle", request, _SETTLE)
        return facts

    def answer(self, standby: str, word: Mapping[str, Any]) -> None:
        self._call("Answer", wire.StandbyAnswer(standby=standby, json=json.dumps(word)), CALL_TIMEOUT)

    def notice(self, job: str) -> None:
        self._call("Notice", wire.JobQuery(job=job, tree=0), CALL_TIMEOUT)

    def ask(
        self, topic: Topic[QuestionT, AnswerT], question: QuestionT, limit: timedelta = CALL_TIMEOUT
    ) -> AnswerT:
        """Send the agent a typed question, and return its answer. `topic` is the kind of question, one of
        those in coordinator/protocol/messages/topics.py.
        """
        reply = self._call("Ask", wire.Question(topic=topic, json=json.dumps(question)), limit)
        return self._answer_in(reply, topic)

    async def ask_async(
        self, topic: Topic[QuestionT, AnswerT], question: QuestionT, limit: timedelta
    ) -> AnswerT:
        """As :meth:`ask`, for :func:`ask_at_once`."""
        reply = await self.call_async("Ask", wire.Question(topic=topic, json=json.dumps(question)), limit)
        return self._answer_in(reply, topic)

    def _answer_in(self, reply: wire.Reply, topic: Topic[QuestionT, AnswerT]) -> AnswerT:
        answer: AnswerT = json.loads(reply.json)
        _, answer_type = type_arguments(topic)
        check(answer, answer_type, f"The answer of {self.node} about {str(topic)!r}")
        return answer

    def _call(self, name: str, request: Any, limit: timedelta) -> Any:
        if self._called:
            self._follow_renewal()
        self._called = True
        return runtime.wait_for(self.call_async(name, request, limit))

    def _follow_renewal(self) -> None:
        """If the connection is lost and our certificates were renewed, use a new channel from now on. The
        old one stays open, since other threads may be calling on it.
        """
        if self._reload and self.channel.get_state() is not grpc.ChannelConnectivity.READY:
            with dropping(CwError):  # the call's own failure says more
                if (credentials := self._reload()) is not self._credentials:
                    self._credentials = credentials
                    self._channels.append(runtime.wait_for(self._open(credentials)))

    async def call_async(self, name: str, request: Any, limit: timedelta) -> Any:
        """Call a unary method of the agent, and return its reply.

        :raises NodeUnreachableError: there is no answer.
        :raises RemoteError: the call failed on the node.
        """
        if self._known_error:
            raise self._known_error.with_traceback(None)
        # Never the request itself: it may hold a key or a job's environment.
        call = f"{name} {request.topic}" if isinstance(request, wire.Question) else name
        _log.debug("call %s to %s", call, self.node)
        metadata = (*self.metadata, (service.OPERATION, current_operation()))
        try:
            return await service.call(self.channel, name)(
                request, timeout=limit.total_seconds(), metadata=metadata
            )
        except grpc.RpcError as error:
            failure = self.error_of(error)
            self._was_unreachable |= isinstance(failure, NodeUnreachableError)
            _log.debug("call %s to %s has failed: %s", call, self.node, failure.message)
            raise failure from error

    def error_of(self, error: grpc.RpcError) -> CwError:
        """Convert the error of a failed gRPC call into a `CwError`: the one that the agent raised, or one
        saying that the agent is too old, fails in TLS, or is unreachable.
        """
        call: Any = error  # grpc.aio errors carry the call's status
        details = call.details() or ""
        if call.code() is grpc.StatusCode.FAILED_PRECONDITION:
            return remote_errors.from_text(details, self.node)
        if call.code() is grpc.StatusCode.UNIMPLEMENTED:
            return AgentTooOldError(node=self.node)
        for pattern, why in _TLS_FAILURES.items():
            if re.search(pattern, details):
                return NodeCertificateError(node=self.node, address=self.address, why=why)
        unreachable = NodeUnreachableError(node=self.node, address=self.address, why=_failure_reason(details))
        unreachable.timed_out = (
            call.code() is grpc.StatusCode.DEADLINE_EXCEEDED or "Deadline Exceeded" in details
        )
        return unreachable


def is_too_old(error: CwError) -> bool:
    """Return whether an agent's error only says that its release does not know the question."""
    return error.code in (AgentTooOldError.code, "unknown-topic")


def _failure_reason(details: str) -> str:
    """Return the short reason why a gRPC call got no answer, without the addresses and nested prefixes that
    gRPC puts around it.
    """
    reason = details.rpartition("remote host: ")[2]
    return re.sub(r"(getsockopt\(SO_ERROR\)|connect): ", "", reason) or "no reason is given"


async def _channel(
    address: str, credentials: grpc.ChannelCredentials, options: Sequence[tuple[str, Any]]
) -> grpc.aio.Channel:
    """Open a channel to an agent. A coroutine, so that it runs on the event loop."""
    return runtime.open_channel(address, credentials, options)


def close_all(clients: Iterable[AgentClient]) -> None:
    async def close() -> None:
        await asyncio.gather(*(client.close() for client in clients))

    runtime.wait_for(close())


_ASKED_AT_ONCE = 128

_K = TypeVar("_K")
_T = TypeVar("_T")


def ask_all(questions: Mapping[_K, Callable[[], _T]], *, only_reads: bool = False) -> dict[_K, _T | CwError]:
    """Run calls to agents in parallel, a limited number at a time, and return an answer or an error for each.

    :param only_reads: the calls change nothing, so if a signal interrupts us we need not wait for them to
        end, which takes long with a dead node.
    """

    def one(question: Callable[[], _T]) -> _T | CwError:
        try:
            return question()
        except CwError as error:
            return error

    pool = runtime.thread_pool(_ASKED_AT_ONCE)
    try:
        return dict(zip(questions, pool.map(one, questions.values()), strict=True))
    finally:
        pool.shutdown(wait=not only_reads)


def ask_at_once(calls: Mapping[_K, Awaitable[_T]]) -> dict[_K, _T | CwError]:
    """As :func:`ask_all`, but begin all calls together, and without threads. So one timeout passes however
    many nodes are silent.
    """

    async def one(call: Awaitable[_T]) -> _T | CwError:
        try:
            return await call
        except CwError as error:
            return error

    async def every() -> list[_T | CwError]:
        return await asyncio.gather(*map(one, calls.values()))

    return dict(zip(calls, runtime.wait_for(every()), strict=True))


def ask_each(
    topic: Topic[QuestionT, AnswerT],
    questions: Mapping[_K, tuple[AgentClient, QuestionT]],
    limit: timedelta = CALL_TIMEOUT,
    *,
    only_reads: bool = False,
) -> dict[_K, AnswerT | CwError]:
    """Send each agent its own question of the kind `topic`, in parallel, and return an answer or an error for
    each.
    """
    calls = {
        key: partial(client.ask, topic, question, limit) for key, (client, question) in questions.items()
    }
    return ask_all(calls, only_reads=only_reads)


def answers_of(answers: Mapping[_K, _T | CwError]) -> dict[_K, _T]:
    """Return the answers of :func:`ask_all`, or raise the first error among them."""
    found = {}
    for key, answer in answers.items():
        if isinstance(answer, CwError):
            raise answer
        found[key] = answer
    return found
