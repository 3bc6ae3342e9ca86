"""A holder's slot has a stamp only while it has that version whole."""

from __future__ import annotations

import os
import socket
import threading
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.mirror import folders
from cw_snapshot.coordinator.node.mirror.checksums import is_damaged
from cw_snapshot.coordinator.node.mirror.link import VersionHolder, VersionSender
from cw_snapshot.coordinator.node.mirror.slots import NoRoomForSlotsError, SlotFiles
from cw_snapshot.coordinator.node.same_step import answers
from cw_snapshot.coordinator.protocol.encrypted_connection import EncryptedConnection
from cw_snapshot.same_step.slot import BODY_OFFSET, STAMP_BYTES, VersionStamp

SIZE = 700_000
KEY = bytes(range(32))
RANK = 3


class TwoNodes:
    def __init__(self, folder: Path, opened: ExitStack) -> None:
        self.opened = opened
        self.holder_state = folder / "holder"
        self.held = folders.make_memory_folder(self.holder_state, "n2", folder) / "job" / "live-1"
        self.held.mkdir(parents=True)
        (folder / "own").mkdir()
        self.own_files = SlotFiles(folder / "own", 4 * SIZE)
        self.slots = opened.enter_context(self.own_files.pair("own", RANK, SIZE))
        listener = socket.create_server(("127.0.0.1", 0))
        opened.callback(listener.shutdown, socket.SHUT_RDWR)
        self.address = listener.getsockname()
        VersionHolder(listener, KEY, SlotFiles(self.held, 3 * SIZE))

    def sender(self, key: bytes = KEY, rank: int = RANK) -> VersionSender:
        return self.opened.enter_context(VersionSender(self.address, key, rank, self.slots, SIZE))

    def write(self, number: int, step: int, rank: int = RANK) -> VersionStamp:
        stamp = VersionStamp(rank, step, 77)
        os.pwrite(self.slots[number], stamp.pack() + os.urandom(SIZE - STAMP_BYTES), 0)
        return stamp

    def held_stamps(self) -> list[VersionStamp]:
        return [slot.stamp for slot in folders.whole_slots(self.holder_state, "job")]


@pytest.fixture
def nodes(tmp_path):
    with ExitStack() as opened:
        yield TwoNodes(tmp_path, opened)


def after_first_body(monkeypatch, action) -> None:
    send = EncryptedConnection.send

    def spy(self, kind, data):
        send(self, kind, data)
        if len(data) > 1000:
            monkeypatch.undo()
            action()

    monkeypatch.setattr(EncryptedConnection, "send", spy)


def test_announced_slots_are_copied_and_acknowledged(nodes):
    agents, ranks = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with agents, ranks:
        serving = threading.Thread(target=nodes.sender().serve, args=[agents])
        serving.start()
        ranks.settimeout(10)
        ranks.send(b"\1")  # not whole, so it gets no answer
        for step, number in enumerate((0, 0, 1)):
            stamp = nodes.write(number, step)
            ranks.send(bytes([number]))
            assert ranks.recv(100) == stamp.pack()
            assert (nodes.held / f"held-3-{number}").read_bytes() == os.pread(nodes.slots[number], SIZE, 0)
        ranks.send(b"\7")
        serving.join(10)
        assert not serving.is_alive()


@pytest.mark.parametrize("damage", [BODY_OFFSET, SIZE - 1, "shorter", "longer"])
def test_a_rescue_leaves_out_a_version_that_has_changed(nodes, damage, monkeypatch):
    sender = nodes.sender()
    for step in (4, 5):  # the second finds the checksum of the first in its slot
        os.pwrite(nodes.slots[0], os.urandom(SIZE - BODY_OFFSET), BODY_OFFSET)
        os.pwrite(nodes.slots[0], VersionStamp(RANK, step, 77).pack(), 0)
        stamp = sender.send(0)

    def rescue(number: int) -> dict:
        plan = {"mirrored": True, "target": 5}
        question = {"job": "job", "kept": {"number": number, "plan": plan, "parts": {"3": {"token": 77}}}}
        return answers.save("n2", Settings(state_dir=nodes.holder_state), question)

    assert rescue(1) == {"files": ["tensors-3"], "damaged": []}
    with (nodes.held / "held-3-0").open("r+b", buffering=0) as file:
        if isinstance(damage, int):
            os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, damage)[0] ^ 1]), damage)
        else:
            file.truncate(SIZE - 1 if damage == "shorter" else 1 << 40)
    assert rescue(2) == {"files": [], "damaged": [RANK]}
    assert not is_damaged(nodes.own_files.folder / "own-3-0", stamp)

    # The first rescue has linked the slot while it was whole. Its rank must not get it.
    monkeypatch.setattr(answers, "_view", mock.Mock())
    monkeypatch.setattr(answers, "_ranks", lambda _: ([mock.Mock(rank=RANK)], ""))
    kept = {"number": 1, "plan": {"mirrored": True}, "parts": {"3": {}}}
    with pytest.raises(OSError, match="tensors-3 differs from its checksum"):
        answers.replay("n2", Settings(state_dir=nodes.holder_state), {"job": "job", "tree": 0, "kept": kept})


def test_a_version_that_the_holder_has_is_not_cleared_again(nodes, monkeypatch):
    stamp = nodes.write(0, 5)
    nodes.sender().send(0)
    after_first_body(monkeypatch, lambda: pytest.fail("it was sent again"))
    assert nodes.sender().send(0) == stamp


@pytest.mark.parametrize("fault", ["death", "overwritten"])
def test_a_broken_transfer_leaves_only_the_other_slot_whole(nodes, monkeypatch, fault):
    sender = nodes.sender()
    for number in (0, 1):
        safe = nodes.write(number, 5 + number)
        sender.send(number)
    nodes.write(0, 7)
    after_first_body(monkeypatch, sender._link.close if fault == "death" else lambda: nodes.write(0, 8))
    with pytest.raises(OSError):
        sender.send(0)
    assert nodes.held_stamps() == [safe]
    assert nodes.sender().send(0) in nodes.held_stamps()


def test_slots_that_a_rescue_has_taken_are_never_written(nodes):
    sender = nodes.sender()
    stamp = nodes.write(0, 5)
    sender.send(0)
    [taken] = folders.take_away(nodes.holder_state, "job", 9)
    before = taken.path.read_bytes()
    nodes.write(0, 6)
    with pytest.raises(OSError):
        sender.send(0)
    assert (taken.stamp, taken.path.read_bytes()) == (stamp, before)
    folders.drop_taken(nodes.holder_state, "job")
    assert not nodes.held_stamps()


def test_a_foreign_stamp_a_short_slot_and_a_wrong_key_reach_no_holder(nodes):
    sender = nodes.sender()
    nodes.write(0, 5, rank=4)
    assert sender.send(0) is None
    nodes.write(1, 5)
    os.ftruncate(nodes.slots[1], 5000)
    with pytest.raises(OSError, match="truncated"):
        sender.send(1)
    with pytest.raises(OSError):
        nodes.sender(key=bytes(32))
    assert not nodes.held_stamps()


def test_both_ends_keep_the_budget(nodes):
    nodes.sender()
    with pytest.raises(NoRoomForSlotsError, match="need at least 3 MiB"):
        nodes.sender(rank=4)
    for slot in nodes.slots:
        os.ftruncate(slot, 0)  # the job could fill them again
    with pytest.raises(NoRoomForSlotsError), nodes.own_files.pair("own", 4, SIZE + 1):
        pass


def test_slots_leave_the_node_a_reserve(tmp_path, monkeypatch):
    memory = {"MemTotal": 100 << 20, "MemAvailable": 11 << 20}
    monkeypatch.setattr("cw_snapshot.snapshot.kernel.procfs.meminfo", lambda: memory)
    with (
        pytest.raises(NoRoomForSlotsError, match="can spare 1 MiB"),
        SlotFiles(tmp_path, 1 << 30).pair("own", 0, SIZE),
    ):
        pass
    assert not list(tmp_path.iterdir())
