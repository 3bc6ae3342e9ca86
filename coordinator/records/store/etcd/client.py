"""Calling an etcd cluster: whichever member answers first, within a deadline, and errors that name the cause.

Every request may reach etcd more than once, so callers send only what is safe to repeat.

The client is grpcio with a few of etcd's messages (`etcd_subset.proto`). etcd's JSON gateway refuses client
certificates once roles are on, and the Python clients that we tried lack TLS or don't load with our protobuf.
"""

from __future__ import annotations

import asyncio
import os
import re
import ssl
from collections.abc import Coroutine, Mapping
from dataclasses import dataclass
from itertools import cycle
from typing import Any, Generic, TypeVar

import grpc
from google.protobuf.message import Message

from cw_snapshot.coordinator.config.cluster_file import EtcdConfig
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.records.store.interface import (
    ClusterStoreDeniedError,
    ClusterStoreFullError,
    ClusterStoreUnreachableError,
)
from cw_snapshot.errors import CwError, InternalError, LimitError

_T = TypeVar("_T")
_M = TypeVar("_M", bound=Message)

DEADLINE_SECONDS = 4.5
"""The limit for one call, with all its attempts. An election takes up to 3 s with etcd's defaults."""
_HEDGE_SECONDS = 0.5
"""How long an attempt may be silent before the next member is asked too."""
_PAUSE_SECONDS = 0.1
"""The wait after as many failed attempts as there are members."""
_NEEDS_LEADER = (("hasleader", "true"),)
"""With this, a member without a leader refuses at once."""
_OPTIONS = (
    ("grpc.enable_http_proxy", 0),  # https_proxy is set for traffic that leaves the cluster
    ("grpc.use_local_subchannel_pool", 1),  # a new channel must not inherit the old one's backoff
    ("grpc.max_receive_message_length", -1),
)
_NOT_CONNECTED = re.compile(r"failed to connect to all addresses|DNS resolution|errors resolving|_ALERT_")
_HUNG_UP = re.compile(r"Unwrap failed|Socket closed|Broken pipe|reset by peer|End of TCP", re.IGNORECASE)
_ALERT_SECONDS = 2
_TRANSIENT = re.compile(r"too many requests|auth store is old|not supported for learner")
"""Refusals of one member or one moment. Since etcd 3.6, a learner's has the code of a final one."""
_NO_MAJORITY = re.compile(r"etcdserver: (no leader|request timed out|leader changed)")
_OUR_CERTIFICATE = re.compile(r"ALERT_(BAD_CERTIFICATE|UNKNOWN_CA|CERTIFICATE_)")
_THEIR_CERTIFICATE = re.compile(r"CERTIFICATE_VERIFY_FAILED|[Hh]ostname [Vv]erification|Peer name")
_SILENT = "no answer"
_RETRIED = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.INTERNAL,
)


@dataclass(frozen=True, slots=True)
class EtcdAnswer(Generic[_M]):
    message: _M
    repeated: bool
    """Whether another attempt may have reached etcd too."""


class _CallAttempts(Generic[_M]):
    """The attempts of one call, at a cluster of so many `members`."""

    def __init__(self, members: int) -> None:
        self._members = members
        self._failure_count = 0
        self.open: dict[asyncio.Task[_M | str], str] = {}
        """The endpoint of each attempt whose result has not been read."""
        self.failures: dict[str, str] = {}
        """By endpoint, the reason of its last failure."""
        self.possible_deliveries = 0
        """How many attempts may have reached etcd."""

    def start(self, endpoint: str, attempt: Coroutine[Any, Any, _M | str]) -> None:
        self.open[asyncio.create_task(attempt)] = endpoint
        self.possible_deliveries += 1

    def note_failure(self, endpoint: str, reason: str) -> None:
        self.failures[endpoint] = reason
        self._failure_count += 1
        if _NOT_CONNECTED.search(reason):
            self.possible_deliveries -= 1

    @property
    def all_have_failed(self) -> bool:
        return len(self.failures) == self._members and not self.open

    @property
    def is_end_of_round(self) -> bool:
        return self._failure_count % self._members == 0

    def cancel_open(self) -> None:
        for task in self.open:
            was_pending = task.cancel()
            if not was_pending:
                task.exception()  # asyncio logs an exception that nobody has retrieved


class EtcdClient:
    """The connections to the members of one etcd cluster. Its coroutines run through :meth:`run`."""

    def __init__(self, config: EtcdConfig) -> None:
        self.config = config
        self.name = f"etcd at {', '.join(config.endpoints)}"
        self._identity = TlsIdentity(config.authority, config.certificate, config.key)
        self._channels: dict[str, tuple[grpc.aio.Channel, grpc.ChannelCredentials]] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._preferred = 0
        """The index, among the endpoints, of the member that answered last."""
        self._last_call_failed = False
        self._pid: int | None = None
        """The process that has used this client; None before its first use."""

    @property
    def inherited(self) -> bool:
        """Whether this process is a fork of the one that has connected. It has none of gRPC's threads."""
        return self._pid not in (None, os.getpid())

    def run(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Run a coroutine on the process's event loop, and return its result."""
        if self.inherited:
            work.close()
            raise InternalError(what="a forked process uses its parent's connection to etcd")
        self._pid = os.getpid()
        return runtime.wait_for(work)

    def start(self, work: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        """Start a task that nobody need wait for."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def call(self, method: str, request: Message, answer: type[_M]) -> EtcdAnswer[_M]:
        """Call a method such as `KV/Range`, beginning with the member that answered last.

        The members are tried in turn until one answers or the deadline passes. The next attempt begins when
        one fails, or after `_HEDGE_SECONDS` of silence. A silent attempt goes on meanwhile: it can't be told
        whether its member is stopped or only busy.

        :param answer: the type of the method's response.
        :raises ClusterStoreUnreachableError: no member has answered, or etcd has refused.
        """
        loop = asyncio.get_running_loop()
        endpoints = self.config.endpoints
        deadline = loop.time() + DEADLINE_SECONDS
        order = cycle((*endpoints[self._preferred :], *endpoints[: self._preferred]))
        attempts: _CallAttempts[_M] = _CallAttempts(len(endpoints))
        try:
            while True:
                seconds_left = deadline - loop.time()
                if seconds_left <= 0:
                    break
                endpoint = next(order)
                attempts.start(endpoint, self.attempt(endpoint, method, request, answer, seconds_left))
                done, _ = await asyncio.wait(
                    attempts.open,
                    timeout=min(seconds_left, _HEDGE_SECONDS),
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for task in done:
                    endpoint = attempts.open.pop(task)
                    answer_or_reason = task.result()
                    if not isinstance(answer_or_reason, str):
                        self._preferred = endpoints.index(endpoint)
                        self._last_call_failed = False
                        return EtcdAnswer(answer_or_reason, repeated=attempts.possible_deliveries > 1)
                    attempts.note_failure(endpoint, answer_or_reason)

                # If all members fail, they may be electing a leader. That is not worth waiting for if no
                # member could be reached, or if the last call has already waited in vain.
                waiting_is_useless = self._last_call_failed or not attempts.possible_deliveries
                if attempts.all_have_failed and waiting_is_useless:
                    break
                if done and attempts.is_end_of_round:
                    await asyncio.sleep(_PAUSE_SECONDS)
            # These members were silent until the deadline. Their connections may be dead.
            for endpoint in attempts.open.values():
                self._disconnect(endpoint)
        finally:
            attempts.cancel_open()
        self._last_call_failed = True
        raise self.outage({endpoint: attempts.failures.get(endpoint, _SILENT) for endpoint in endpoints})

    async def attempt(
        self, endpoint: str, method: str, request: Message, answer: type[_M], seconds: float
    ) -> _M | str:
        """Call one member once. Return its answer, or why there is none if another attempt may succeed.

        :raises ClusterStoreUnreachableError: etcd has refused.
        """
        call = self._channel(endpoint).unary_unary(
            f"/etcdserverpb.{method}", type(request).SerializeToString, answer.FromString
        )
        try:
            response: _M = await call(request, timeout=seconds, metadata=_NEEDS_LEADER)
        except grpc.aio.AioRpcError as error:
            details = error.details() or error.code().name
            refusal = self._refusal(error.code(), details)
            if refusal is not None:
                raise refusal from error
            # An error from etcd itself shows that the connection works. After any other, connect anew.
            if not details.startswith("etcdserver:"):
                self._disconnect(endpoint)
            if _HUNG_UP.search(details):
                return await self._tls_alert(endpoint) or details
            return _SILENT if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED else details
        return response

    def outage(self, failures: Mapping[str, str]) -> ClusterStoreUnreachableError:
        """Return the error for a call that failed at each of these members, for these reasons."""
        evidence = [f"{endpoint}: {short_reason(details)}" for endpoint, details in failures.items()]
        reasons = "\n".join(failures.values())
        if _NO_MAJORITY.search(reasons):
            why = "it has no leader, since fewer than a majority of its members work together."
        elif _THEIR_CERTIFICATE.search(reasons):
            why = f"its certificate is not for that address, or is not signed by {self.config.authority}."
            return ClusterStoreDeniedError(store=self.name, why=why, evidence=evidence)
        elif _OUR_CERTIFICATE.search(reasons):
            why = f"it does not accept the certificate {self.config.certificate}."
            return ClusterStoreDeniedError(store=self.name, why=why, evidence=evidence)
        else:
            why = "no member answers."
        return ClusterStoreUnreachableError(store=self.name, why=why, evidence=evidence)

    def tls_context(self) -> ssl.SSLContext:
        """Return our identity for connections without gRPC.

        :raises OSError: a file can't be used.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.config.authority)
        context.load_cert_chain(self.config.certificate, self.config.key, password="")
        return context

    async def _tls_alert(self, endpoint: str) -> str | None:
        """Return the alert with which a member rejects our certificate, if it does. In TLS 1.3 that comes
        after the handshake, and gRPC then only says that the connection has ended.
        """
        host, _, port = endpoint.rpartition(":")
        try:
            async with asyncio.timeout(_ALERT_SECONDS):
                reader, writer = await asyncio.open_connection(host.strip("[]"), port, ssl=self.tls_context())
                try:
                    await reader.read(1)
                finally:
                    writer.transport.abort()
        except OSError as error:
            alert = re.search(r"\w+_ALERT_\w+", str(error))
            return alert[0] if alert else None
        return None

    def _refusal(self, code: grpc.StatusCode, details: str) -> CwError | None:
        """Return the error for an answer that every member would give; None for any other."""
        if "database space exceeded" in details:
            return ClusterStoreFullError(store=self.name, evidence=[details])
        if "request is too large" in details or "larger than max" in details:
            fix = "start etcd with a --max-request-bytes of at least its default, 1.5 MiB."
            return LimitError("size of a request to etcd", "its --max-request-bytes", "a document", fix)
        is_denied = code in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)
        if is_denied or "user name is empty" in details:
            why = (
                f"it has no user with the common name of {self.config.certificate} "
                f"whose role may read and write {self.config.prefix}/."
            )
            return ClusterStoreDeniedError(store=self.name, why=why, evidence=[details])
        if code in _RETRIED or _TRANSIENT.search(details):
            return None
        why = "the server is not etcd version 3." if code is grpc.StatusCode.UNIMPLEMENTED else f"{details}."
        return ClusterStoreUnreachableError(store=self.name, why=why, refusal=details)

    def _channel(self, endpoint: str) -> grpc.aio.Channel:
        try:
            credentials = self._identity.client()
        except CwError as error:
            raise ClusterStoreDeniedError(store=self.name, why=error.message) from error
        if endpoint in self._channels:
            channel, channel_credentials = self._channels[endpoint]
            if channel_credentials is credentials:
                return channel
            self._disconnect(endpoint)  # our certificate was renewed
        channel = runtime.open_channel(endpoint, credentials, _OPTIONS)
        self._channels[endpoint] = channel, credentials
        return channel

    def _disconnect(self, endpoint: str) -> None:
        """Let the next attempt connect anew. Calls that are under way keep the old channel."""
        if endpoint in self._channels:
            channel, _ = self._channels.pop(endpoint)
            asyncio.get_running_loop().call_later(DEADLINE_SECONDS, lambda: self.start(channel.close()))


def refused_with(error: CwError, words: str) -> bool:
    """Return whether an error is etcd's own refusal, with these words in it."""
    return words in error.fields.get("refusal", "")


def short_reason(details: str) -> str:
    """Return why an attempt failed, without the addresses and nested prefixes that gRPC puts around it."""
    return re.sub(r"^.*(remote host|last error: \w+: \S+): ", "", details)
