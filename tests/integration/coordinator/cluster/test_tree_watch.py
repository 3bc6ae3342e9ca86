"""A policy learns of a tree's end and of a silent node from a real agent's server, without asking."""

from __future__ import annotations

import selectors
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import grpc
import pytest

from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node import server
from cw_snapshot.coordinator.node.agent import Agent
from cw_snapshot.coordinator.policy.healing import liveness
from cw_snapshot.coordinator.policy.healing.health_checker import HealthChecker
from cw_snapshot.coordinator.policy.healing.liveness import Liveness
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import remote_errors, service
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.errors import UsageError
from cw_snapshot.lab import certificates

PATIENCE = 60
JOB = ClusterJob("job", 0, ["n1", "n1"], [], "")


class Node(Agent):
    state, refuses, hiccups = wire.JobFacts(state=wire.JobFacts.RUNNING), False, 0

    def start_services(self, address: str) -> None:
        pass

    def job(self, request: wire.JobQuery) -> wire.JobFacts:
        return self.state

    def watch(self, request: wire.JobQuery, context: grpc.ServicerContext) -> Iterator[wire.JobFacts]:
        if self.refuses:
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, remote_errors.to_text(UsageError(what="no")))
        if self.hiccups > 0:
            self.hiccups -= 1
            context.abort(grpc.StatusCode.UNAVAILABLE, "")
        return super().watch(request, context)


def relay(listener: socket.socket, port: int, silent: threading.Event, over: threading.Event) -> None:
    """Forward connections to `port`. Once `silent`, drop the bytes and keep the connections."""
    with selectors.DefaultSelector() as selector, ExitStack() as held:
        selector.register(listener, selectors.EVENT_READ)
        while not over.is_set():
            for key, _ in selector.select(0.05):
                if key.data is None:
                    ends = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                    for pair in (ends, ends[::-1]):
                        selector.register(held.enter_context(pair[0]), selectors.EVENT_READ, pair)
                    continue
                try:
                    if not (data := key.data[0].recv(1 << 16)):
                        raise ConnectionError
                    if not silent.is_set():
                        key.data[1].sendall(data)
                except ConnectionError:
                    selector.unregister(key.fileobj)


class Scene:
    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch, held: ExitStack) -> None:
        certificates.write_certificates("test", {"n1": "127.0.0.1"}, folder)
        ours, theirs = (
            TlsIdentity(folder / "ca.pem", folder / f"{name}.pem", folder / f"{name}.key")
            for name in ("coordinator", "n1")
        )
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        self.node = Node("n1", Settings(state_dir=folder))
        monkeypatch.setattr(self.node.workers, "keep_ready", lambda *_, **__: None)
        monkeypatch.setattr(server, "recover_dead_operations", list)
        serving = server.serve(self.node, f"127.0.0.1:{port}", theirs, lambda: None)
        held.callback(lambda: serving.stop(None).wait())
        listener = held.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.silent, self.changed, over = threading.Event(), threading.Event(), threading.Event()
        (thread := threading.Thread(target=relay, args=(listener, port, self.silent, over))).start()
        held.callback(thread.join)
        held.callback(over.set)
        cluster = Cluster({"n1": f"127.0.0.1:{listener.getsockname()[1]}"}, ours)
        monkeypatch.setattr(HealthChecker, "_cluster", lambda _: cluster)
        down = Liveness(lost=["n1"], causes={"n1": "silent"})
        monkeypatch.setattr(
            liveness.LivenessTracker, "_if_down", lambda *_: down if self.silent.is_set() else None
        )
        # Only pings may reveal the silence, and a busy machine must not pass for it.
        for module, name in (
            (service, "WATCH_REPEAT"),
            (deadlines, "SILENCE"),
            (liveness, "_FAST_POLL_TIMEOUT"),
        ):
            monkeypatch.setattr(module, name, 10 * PATIENCE * deadlines.NETWORK)
        slower = {name: 3000 if "timeout" in name else value for name, value in service.QUICK_KEEPALIVE}
        monkeypatch.setattr(service, "QUICK_KEEPALIVE", tuple(slower.items()))
        self.polls, poll = 0, AgentClient.job_call

        def counted(*arguments: object) -> wire.JobFacts:
            self.polls += 1
            return poll(*arguments)

        monkeypatch.setattr(AgentClient, "job_call", counted)
        ClusterJobStore(folder).save(JOB)
        self.checker = held.enter_context(closing(HealthChecker(Settings(folder), {})))
        self.checker.on_change = self.changed.set

    def watch_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE
        while not condition():
            assert self.checker.liveness(JOB).whole
            assert time.monotonic() < deadline


@pytest.fixture
def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    with ExitStack() as held:
        yield Scene(tmp_path, monkeypatch, held)


@pytest.mark.slow
def test_a_healthy_job_costs_no_call_and_its_end_is_reported(scene: Scene) -> None:
    scene.watch_until(lambda: scene.checker.is_watched(JOB))
    scene.polls = 0
    assert not scene.changed.wait(2.5), "the agent hangs up after three pings that it finds too frequent"
    assert scene.checker.liveness(JOB).whole
    assert scene.polls == 0
    assert not scene.checker.is_watched(ClusterJob("job", 1, JOB.nodes, [], ""))
    scene.node.state = wire.JobFacts(state=wire.JobFacts.ENDED, exit_code=1)
    assert scene.changed.wait(PATIENCE)
    assert not scene.checker.is_watched(JOB)
    assert scene.checker.liveness(JOB) == Liveness(ended=True, failed=True)


@pytest.mark.slow
def test_a_node_that_answers_late_and_then_falls_silent(scene: Scene) -> None:
    scene.node.hiccups = 1
    scene.watch_until(lambda: scene.checker.is_watched(JOB))
    scene.silent.set()
    assert scene.changed.wait(PATIENCE)
    assert scene.checker.liveness(JOB) == Liveness(lost=["n1"], causes={"n1": "silent"})


def test_a_refused_watch_is_no_loss_and_is_tried_again(scene: Scene) -> None:
    scene.node.refuses = True
    scene.watch_until(scene.changed.is_set)
    assert not scene.checker.is_watched(JOB)
    scene.node.refuses = False
    scene.watch_until(lambda: scene.checker.is_watched(JOB))
