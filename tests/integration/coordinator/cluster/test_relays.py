"""Calls through relays, on real agents' servers with TLS. The simulation adds other faults."""

from __future__ import annotations

import json
import queue
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock, patch

import grpc
import pytest

from cw_snapshot.coordinator.cluster import agents
from cw_snapshot.coordinator.cluster.agents import Cluster, NodeUnreachableError
from cw_snapshot.coordinator.cluster.caches.inventory import CacheInventory
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_all
from cw_snapshot.coordinator.cluster.lifecycle import start
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.relay_check import relay_findings
from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.node import server
from cw_snapshot.coordinator.node.agent import CALLER, Agent
from cw_snapshot.coordinator.operations.agent_transport import AgentTransport
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.relay import proof, service
from cw_snapshot.coordinator.protocol.relay.relay_pb2 import ToRelay
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import remote_errors
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.lab import certificates

PATIENCE = 60
NODES = [f"n{number}" for number in range(9)]
"""n0, n3 and n6 relay."""


class Node(Agent):
    """Votes without a worker, and notes what it gets."""

    def __init__(self, name: str, settings: Settings) -> None:
        super().__init__(name, settings)
        self.workers.keep_ready = lambda *_, **__: None
        self.callers = []
        self.batches_in = []
        self.batches_out = []
        self.events = queue.Queue()
        self.before_answer = self.before_batch = lambda *_: None
        self.vote = True

    def start_services(self, address: str) -> None:
        pass

    def job(self, request) -> wire.JobFacts:
        self.callers.append(CALLER.get())
        self.before_answer()
        return wire.JobFacts(log=self._node)

    start = job

    def end(self, request) -> wire.JobFacts:
        self.events.put("tree ended")
        return wire.JobFacts()

    def ask(self, request) -> wire.Reply:
        self.job(request)
        return wire.Reply(
            json=json.dumps({"limit": 5, "port": 1, "key": "", "shelves": [], "keeps_saves": False})
        )

    def relay(self, batches, context):
        def noted():
            for batch in batches:
                self.before_batch(batch, context)
                self.batches_in.append(batch)
                yield batch

        for batch in super().relay(noted(), context):
            self.batches_out.append(batch)
            yield batch
        self.events.put("relay ended")

    def operate(self, messages, context):
        self.authenticate("operate", context)
        context.add_callback(lambda: self.events.put("ended"))
        self.events.put(next(messages).begin)
        for message in messages:
            if self.vote is not None:
                result = "{}" if self.vote else remote_errors.to_text(BusyError(job="job"))
                yield wire.FromNode(vote=wire.Vote(phase=message.command.phase, yes=self.vote, json=result))


def identity(folder: Path, name: str) -> TlsIdentity:
    return TlsIdentity(folder / "ca.pem", folder / f"{name}.pem", folder / f"{name}.key")


class Scene:
    def __init__(self, folder: Path, held: ExitStack) -> None:
        certificates.write_certificates("test", dict.fromkeys(NODES, "127.0.0.1"), folder)
        self.folder = folder
        self.nodes = {}
        self.servers = {}
        self.addresses = {}
        for name in NODES:
            with socket.create_server(("127.0.0.1", 0)) as probe:
                self.addresses[name] = f"127.0.0.1:{probe.getsockname()[1]}"
            self.nodes[name] = Node(name, Settings(state_dir=folder, cluster=folder / f"{name}.json"))
            self.give_key(name, "coordinator")
            own = identity(folder, name)
            self.servers[name] = server.serve(self.nodes[name], self.addresses[name], own, lambda: None)
            held.callback(self.stop, name)
        self.cluster = Cluster(self.addresses, identity(folder, "coordinator"))
        self.connections = held.enter_context(ExitStack())
        self.clients = self.connections.enter_context(self.cluster.connect(NODES))

    def give_key(self, node: str, key: str) -> None:
        files = {"authority": "ca.pem", "certificate": f"{key}.pem", "key": f"{key}.key"}
        document = {"schema": "cw-snapshot/cluster/1", "nodes": self.addresses, **files}
        (self.folder / f"{node}.json").write_text(json.dumps(document))

    def stop(self, node: str) -> None:
        self.servers[node].stop(None)

    def ask(self) -> dict:
        answers = ask_all({node: client.job_call("job", 0) for node, client in self.clients.items()})
        return {node: getattr(answer, "log", answer) for node, answer in answers.items()}

    def start(self) -> dict:
        return ask_all(
            {node: client.start_call(wire.StartRequest()) for node, client in self.clients.items()}
        )

    def operate(self, shared: wire.Begin | None = None) -> AgentTransport:
        begins = {node: wire.Begin(tree=tree, restore={"snapshot": node}) for tree, node in enumerate(NODES)}
        return AgentTransport(self.clients, begins, shared)

    @property
    def dialled(self) -> list[str]:
        return [node for node, client in self.clients.items() if client._channels]


ALL_ANSWER = {node: node for node in NODES}


@pytest.fixture
def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    monkeypatch.setattr(server, "recover_dead_operations", list)
    monkeypatch.setattr(agents, "DIRECT_NODES", len(NODES) - 1)
    # Nothing may depend on these timers, unless a test shortens one.
    monkeypatch.setattr(service, "PATIENCE", timedelta(hours=1))
    monkeypatch.setattr(service, "HOLD", timedelta(hours=1))
    with ExitStack() as held:
        yield Scene(tmp_path, held)


def test_a_round_is_one_message_each_way_and_all_rounds_share_a_connection(scene: Scene) -> None:
    assert scene.ask() == ALL_ANSWER
    with scene.cluster.connect(NODES) as scene.clients:
        assert scene.ask() == ALL_ANSWER
    assert not scene.dialled
    for name, node in scene.nodes.items():
        batches = 3 if name in ("n0", "n3", "n6") else 0  # the proof, and two rounds
        assert (len(node.batches_in), len(node.batches_out)) == (batches, batches)
        assert node.callers[0]["address"] == node.callers[1]["address"]


def test_few_nodes_are_called_directly(scene: Scene) -> None:
    del scene.clients["n8"]
    answers_of(scene.ask())
    assert scene.dialled == NODES[:8]


def test_a_node_sees_the_user_and_the_caller_sees_its_refusal(scene: Scene, monkeypatch) -> None:
    def refuse() -> None:
        raise BusyError(job="job")

    scene.nodes["n4"].before_answer = refuse
    scene.clients["n4"].who = json.dumps({"user": "alice"})
    monkeypatch.setattr(caller_context, "ordinary_uid", lambda *_: 1000)
    assert scene.ask()["n4"].code == BusyError.code
    assert [caller["user"] for caller in scene.nodes["n4"].callers] == ["alice"]
    assert not scene.dialled


@pytest.mark.parametrize("fault", ["no cluster file", "a node's key", "old", "dead"])
def test_an_agent_that_cannot_relay_gets_no_request_of_others(scene: Scene, fault: str) -> None:
    if fault == "no cluster file":
        (scene.folder / "n3.json").unlink()
    elif fault == "a node's key":
        scene.give_key("n3", "n3")
    elif fault == "old":
        scene.nodes["n3"].before_batch = lambda _, context: context.abort(grpc.StatusCode.UNIMPLEMENTED, "")
    else:
        scene.stop("n3")
    failed = [node for node, answer in scene.start().items() if isinstance(answer, Exception)]
    assert failed == (["n3"] if fault == "dead" else [])
    assert scene.dialled == ["n3", "n4", "n5"]
    assert not any(batch.calls for batch in scene.nodes["n3"].batches_in)


def test_a_proof_holds_only_for_its_challenge_and_our_authority(tmp_path: Path) -> None:
    for name in ("ours", "theirs"):
        certificates.write_certificates("test", {}, tmp_path / name)
    ours, theirs = (identity(tmp_path / name, "coordinator").current() for name in ("ours", "theirs"))
    assert proof.is_proven(proof.prove(ours, b"a"), b"a", ours)
    assert not proof.is_proven(proof.prove(ours, b"b"), b"a", ours)
    assert not proof.is_proven(proof.prove(theirs, b"a"), b"a", ours)
    assert not proof.is_proven(proof.prove(replace(theirs, certificate=ours.certificate), b"a"), b"a", ours)


def test_a_relay_obeys_only_a_coordinator(scene: Scene, monkeypatch) -> None:
    monkeypatch.setattr("cw_snapshot.coordinator.node.agent.COORDINATOR", "another name")
    assert {answer.code for answer in scene.ask().values()} == {"not-coordinator"}
    assert not any(node.batches_out for node in scene.nodes.values())


def test_a_node_that_only_its_relay_cannot_reach_is_called_directly(scene: Scene) -> None:
    def misdirect(batch: ToRelay, _) -> None:
        for call in batch.calls:
            if call.node == "n4":
                call.address = scene.addresses["n5"]  # whose certificate is refused

    scene.nodes["n3"].before_batch = misdirect
    answers_of(scene.start())
    assert scene.dialled == ["n4"]
    scene.operate()
    assert scene.nodes["n4"].events.get(timeout=PATIENCE).tree == 4


def test_a_question_outlives_its_relay(scene: Scene) -> None:
    scene.nodes["n4"].before_answer = lambda: scene.servers["n3"].stop(None).wait()
    answers = scene.ask()
    assert (answers["n4"], answers["n5"]) == ("n4", "n5")


def test_a_start_that_may_have_been_made_is_not_repeated(scene: Scene) -> None:
    scene.nodes["n4"].before_answer = lambda: scene.servers["n3"].stop(None).wait()
    assert "The agent of node n3" in scene.start()["n4"].message
    assert len(scene.nodes["n4"].callers) == 1


def test_a_relay_that_has_stalled_makes_no_old_call(scene: Scene) -> None:
    def stall(batch: ToRelay, _) -> None:
        batch.begin_by -= service.PATIENCE.total_seconds()

    answers_of(scene.ask())
    scene.nodes["n3"].before_batch = stall
    answers_of(scene.start())
    assert scene.dialled == ["n3", "n4", "n5"]
    assert len(scene.nodes["n4"].callers) == 2


def test_an_idle_relay_is_released_and_found_again(scene: Scene, monkeypatch) -> None:
    answers_of(scene.ask())
    with monkeypatch.context() as short:
        short.setattr(service, "IDLE", timedelta(seconds=0.05))
        answers_of(scene.ask())
        assert scene.nodes["n3"].events.get(timeout=PATIENCE) == "relay ended"
    assert scene.ask() == ALL_ANSWER
    assert not scene.dialled


def voters(transport, groups: int) -> list[str]:
    messages = [transport.inbox.get(timeout=PATIENCE) for _ in range(groups)]
    assert all(message.what.vote.yes for message in messages)
    return sorted(node for message in messages for node in (message.node, *message.agreeing))


def test_a_phase_is_one_message_each_way_and_shared_fields_travel_once(scene: Scene) -> None:
    table = b"addresses" * 1000
    transport = scene.operate(wire.Begin(restore={"job_addresses": table}))
    for name, node in scene.nodes.items():
        assert node.events.get(timeout=PATIENCE).restore == wire.BeginRestore(
            snapshot=name, job_addresses=table
        )
    transport.send_phase(Phase.STOP)
    assert voters(transport, groups=3) == NODES
    transport.close()
    assert [transport.inbox.get(timeout=PATIENCE).what.error for _ in NODES] == [None] * len(NODES)
    relay = scene.nodes["n3"]
    assert sum(batch.ByteSize() for batch in relay.batches_in) < 2 * len(table)
    assert [len(batch.messages) for batch in relay.batches_out] == [0, 1, 0]
    assert not scene.dialled


def test_large_batches_are_divided(scene: Scene, monkeypatch) -> None:
    monkeypatch.setattr(service, "BATCH_BYTES", 1)
    scene.operate(wire.Begin(job="shared"))
    assert {node.events.get(timeout=PATIENCE).job for node in scene.nodes.values()} == {"shared"}
    assert scene.ask() == ALL_ANSWER
    assert max(len(batch.calls) for batch in scene.nodes["n3"].batches_in) == 1
    assert max(len(batch.ends) for batch in scene.nodes["n3"].batches_out) == 1


@pytest.mark.parametrize("yes", [False, True])
def test_a_no_waits_for_nobody_and_a_yes_not_for_long(scene: Scene, monkeypatch, yes: bool) -> None:
    if yes:
        monkeypatch.setattr(service, "HOLD", timedelta(seconds=0.05))
    for name, node in scene.nodes.items():
        node.vote = yes if name == "n4" else None
    transport = scene.operate()
    transport.send_phase(Phase.STOP)
    assert transport.inbox.get(timeout=PATIENCE).what.vote.yes is yes


@pytest.mark.parametrize("who", ["relay", "caller"])
def test_a_stream_ends_at_both_sides_when_one_leaves(scene: Scene, who: str) -> None:
    transport = scene.operate()
    assert scene.nodes["n4"].events.get(timeout=PATIENCE).tree == 4
    if who == "caller":
        scene.connections.close()
    else:
        scene.stop("n3")
        ends = [transport.inbox.get(timeout=PATIENCE) for _ in range(3)]
        assert sorted(end.node for end in ends) == ["n3", "n4", "n5"]
        assert all("The agent of node n3" in end.what.error.message for end in ends)
    assert scene.nodes["n4"].events.get(timeout=PATIENCE) == "ended"


def test_a_cache_that_answers_late_is_asked_again(scene: Scene) -> None:
    node = scene.nodes["n1"]
    asked_again = threading.Event()
    node.before_answer = lambda: asked_again.set() if node.callers[1:] else asked_again.wait(5)
    scene.stop("n2")
    inventory = CacheInventory(scene.cluster, ["n1", "n2"], "job", timedelta(seconds=0.3))
    assert inventory.limits == {"n1": 5}
    assert isinstance(inventory.errors["n2"], NodeUnreachableError)


def test_a_node_outside_an_operation_does_not_relay_it(scene: Scene, monkeypatch) -> None:
    monkeypatch.setattr(agents, "DIRECT_NODES", 1)
    answers_of(scene.ask())
    del scene.clients["n3"]
    transport = scene.operate()
    scene.stop("n3")
    transport.send_phase(Phase.STOP)
    assert voters(transport, groups=3) == sorted(scene.clients)


def test_a_run_that_loses_a_relay_ends_the_trees_of_its_group(scene: Scene) -> None:
    scene.nodes["n4"].before_answer = lambda: scene.servers["n3"].stop(None).wait()
    requests = dict.fromkeys(NODES, wire.StartRequest())
    job = ClusterJob("job", 0, NODES, [], "")
    with pytest.raises(NodeUnreachableError), patch.object(start.leases, "leased_start"):
        start._start_trees(
            jobs=Mock(), record=job, clients=scene.clients, requests=requests, living=None, lease=None
        )
    assert scene.nodes["n4"].events.get_nowait() == "tree ended"


def test_doctor_names_the_nodes_without_a_relay(scene: Scene) -> None:
    (scene.folder / "n3.json").unlink()
    (finding,) = relay_findings(scene.clients)
    assert "no agent relays for n3, n4, n5," in str(finding)
