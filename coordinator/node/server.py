"""The gRPC server around an agent."""

from __future__ import annotations

import resource
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import grpc

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node.agent import CALLER, Agent
from cw_snapshot.coordinator.node.monitoring import checkup
from cw_snapshot.coordinator.node.phases.cleanup import recover_dead_operations
from cw_snapshot.coordinator.protocol.acceptor import HANDSHAKE
from cw_snapshot.coordinator.protocol.relay import service as relay_service
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import remote_errors, service
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.versions import UNSTATED_VERSION, VersionDiffersError

_THREADS = 1 << 16
"""The most threads with which an agent answers gRPC calls. Threads are made on demand, and the number is so
high that no call waits for one; coordinator/node/quotas/calls.py limits the calls instead.
"""


class PortTakenError(CwError):
    """The agent can't listen on {address}.

    Fix: check for another agent with `ss -tlnp`, or use another address.
    """

    code = "port-taken"
    exit_code = ExitCode.REFUSED


def _callers_version(context: grpc.ServicerContext) -> str | None:
    version = dict(context.invocation_metadata()).get(service.VERSION)
    return None if version is None else str(version)


def _version_error(agent: Agent, context: grpc.ServicerContext) -> VersionDiffersError:
    """Return the refusal in the words of the caller, who will print it."""
    callers_version = _callers_version(context) or UNSTATED_VERSION
    return VersionDiffersError(versions={agent.node: this_build().version}, ours=callers_version)


class _OtherVersionsHandler(grpc.GenericRpcHandler):
    """Refuses the calls that no other handler knows, which are those to the services of other versions."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        return grpc.stream_unary_rpc_method_handler(self._refuse)

    def _refuse(self, requests: Iterator[bytes], context: grpc.ServicerContext) -> None:
        # If the caller's write met the end of the call, grpc.aio would report an internal error instead.
        next(requests, None)
        error = _version_error(self._agent, context)
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, remote_errors.to_text(error))


def _authenticated(agent: Agent, method: Callable[[Any], Any]) -> Callable[[Any, grpc.ServicerContext], Any]:
    def answer(request: Any, context: grpc.ServicerContext) -> Any:
        try:
            caller = agent.authenticate(method.__name__, context)
            if not service.may_call(request, _callers_version(context)):
                raise _version_error(agent, context)
            CALLER.set(caller)
            call_name = getattr(request, "topic", method.__name__)  # `Ask` is counted by its topic
            with agent.calls.counting(call_name, caller):
                return method(request)
        except Exception as error:
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, remote_errors.to_text(error))

    return answer


def listener_options() -> list[tuple[str, int]]:
    """Return the gRPC server's options. They limit handshakes, because anybody can connect, and a connection
    costs a descriptor until its TLS handshake fails.
    """
    most_descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return [
        *service.KEEPALIVE,
        ("grpc.so_reuseport", 0),
        ("grpc.server_handshake_timeout_ms", int(HANDSHAKE.total_seconds() * 1e3)),
        ("grpc.max_allowed_incoming_connections", most_descriptors // 2),
    ]


def serve(agent: Agent, address: str, identity: TlsIdentity, ready: Callable[[], None]) -> grpc.Server:
    """Repair what a dead agent left behind, then start serving.

    :param address: HOST:PORT.
    :raises PortTakenError: it can't listen there.
    """
    recover_dead_operations()
    server = grpc.server(
        runtime.thread_pool(_THREADS, "call"),
        handlers=[
            *service.handlers(agent, partial(_authenticated, agent)),
            relay_service.handler(agent.relay),
            _OtherVersionsHandler(agent),
        ],
        options=listener_options(),
    )
    try:
        server.add_secure_port(address, identity.server())
    except RuntimeError as error:
        raise PortTakenError(address=address) from error
    agent.start_services(address)
    checkup.note_listener(identity, address)
    server.start()
    agent.keep_workers_ready()
    ready()
    return server
