"""What goes over the wire between coordinator, agents and workers."""

from __future__ import annotations

import socket
import threading
from importlib import resources
from pathlib import Path

import grpc_tools
import pytest
from google.protobuf import descriptor_pb2
from grpc_tools import protoc

from cw_snapshot.coordinator.kubernetes.driver import kubelet_subset_pb2
from cw_snapshot.coordinator.protocol.relay import relay_pb2
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import frames, remote_errors
from cw_snapshot.coordinator.protocol.wire.frames import FramedSocket
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.store.etcd import etcd_subset_pb2
from cw_snapshot.errors import ExitCode, InternalError


@pytest.mark.parametrize("module", [wire, relay_pb2, etcd_subset_pb2, kubelet_subset_pb2])
def test_the_generated_code_is_that_of_the_schema(tmp_path: Path, module) -> None:
    """Else: scripts/generate-protocol."""
    target = tmp_path / "set"
    included = resources.files(grpc_tools) / "_proto"
    folder, name = Path(module.__file__).parent, module.DESCRIPTOR.name
    words = ["protoc", f"-I{folder}", f"-I{included}", f"--descriptor_set_out={target}", name]
    assert protoc.main(words) == 0
    compiled = descriptor_pb2.FileDescriptorSet.FromString(target.read_bytes()).file[0]
    generated = descriptor_pb2.FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb)
    assert _text(compiled) == _text(generated)


def _text(descriptor: descriptor_pb2.FileDescriptorProto) -> list[str]:
    """Without the JSON names, which protoc derives, and writes to a file only."""
    return [line for line in str(descriptor).splitlines() if "json_name" not in line]


def test_frames() -> None:
    one, other = map(FramedSocket, socket.socketpair())
    sent = [wire.FromNode(vote=wire.Vote(epoch=n, phase="stop", yes=True)) for n in range(100)]
    thread = threading.Thread(target=lambda: [one.send(message) for message in sent] and one.end())
    thread.start()
    got = []
    while (message := other.receive(wire.FromNode())) is not None:
        got.append(message)
    thread.join()
    assert got == sent


@pytest.mark.parametrize("data", [b"\x05", b"\x05\0\0\0ab", b"\xff\xff\xff\xff"])
def test_a_frame_that_ends_in_its_middle_is_an_end(data: bytes) -> None:
    near, far = socket.socketpair()
    near.sendall(data)
    near.close()
    assert FramedSocket(far).receive(wire.FromNode()) is None


def test_a_frame_of_the_largest_size_is_not_waited_for() -> None:
    near, far = socket.socketpair()
    near.sendall((frames.MAX_MESSAGE_BYTES + 1).to_bytes(4, "little"))
    assert FramedSocket(far).receive(wire.FromNode()) is None


def test_an_error_over_the_wire() -> None:
    error = BusyError(job="llama", evidence=["pid 7"])
    found = remote_errors.from_text(remote_errors.to_text(error), "n1")
    assert found.message == f"n1: {error.message}"
    assert (found.code, found.exit_code, found.fix) == ("busy", ExitCode.REFUSED, error.fix)
    assert found.evidence == ["pid 7"]
    assert remote_errors.from_text(remote_errors.to_text(OSError(28, "full", "/x")), "n1").evidence == ["/x"]
    assert isinstance(remote_errors.from_text("nonsense", "n1"), InternalError)
    assert isinstance(remote_errors.from_text("{}", "n1"), InternalError)
