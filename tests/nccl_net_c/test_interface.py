"""What NCCL sees: a table for each version of its interface, and the contracts of the functions in it."""

from __future__ import annotations

import hashlib
import signal
import struct
from collections.abc import Callable

import pytest

from cw_snapshot.snapshot.native import net_plugin
from examples.cwsnap_net import NetError, Plugin, until
from tests.nccl_net_c.conftest import Pair, plugin_thread

PROPERTIES = {6: 48, 8: 64, 10: 104, 11: 112, 12: 128}
"""Bytes of the structure in each version."""
INVALID_USAGE, REMOTE_ERROR = 5, 6


@pytest.mark.parametrize("version", [6, 8, 10, 11, 12])
def test_each_version(version: int) -> None:
    pair = Pair(version)
    assert (pair.plugin.name, pair.plugin.devices()) == ("cwsnap", 1)
    found = pair.plugin.properties(0)
    size = PROPERTIES[version]
    assert found[size:] == b"\xff" * (256 - size), "it wrote behind the structure"
    assert struct.unpack_from("i", found, 24) == (1,), "host memory only"
    most_receives = struct.unpack_from("i", found, {6: 44, 8: 48}.get(version, 52))
    assert most_receives == (8,)
    if version >= 10:
        assert struct.unpack_from("QQ", found, 104 if version == 12 else 88)[1] == 1 << 30
    pair.carry(b"through version %d" % version)
    pair.close()
    if version < 11:  # these never say that they have finished: do it for them
        plugin = Plugin(net_plugin(), 12)
        plugin.finalize()
        plugin.finalize()


def test_messages_of_all_sizes(pair: Pair) -> None:
    """Empty, sent at once, offered first, of one chunk and of many."""
    for size in (0, 1, 16384, 16385, 262_144, 262_145, 3_000_000):
        pair.carry(hashlib.shake_128(bytes(size % 251)).digest(size))


def test_a_group_gets_its_messages_by_tag(pair: Pair) -> None:
    request, buffers = pair.receive(*((100_000, tag) for tag in range(8)))
    sent = [pair.send(bytes([tag]) * (tag * 10_000), tag) for tag in (3, 0, 7, 1, 2, 6, 5, 4)]
    assert pair.wait(request) == [tag * 10_000 for tag in range(8)]
    for tag, buffer in enumerate(buffers):
        assert buffer.raw == bytes([tag]) * (tag * 10_000) + b"?" * (100_001 - tag * 10_000)
    for one in sent:
        pair.wait(one)


def test_equal_tags_keep_their_order(pair: Pair) -> None:
    """Also when small messages overtake large ones on the way."""
    contents = [bytes([i]) * size for i, size in enumerate([600_000, 1, 300_000, 0, 20])]
    sent = [pair.send(content) for content in contents]
    received = [pair.receive((600_000, 0)) for _ in contents]
    for content, (request, (buffer,)) in zip(contents, received, strict=True):
        assert pair.wait(request)[0] == len(content)
        assert buffer.raw.startswith(content + b"?")
    for one in sent:
        pair.wait(one)


def test_a_send_waits_for_its_buffer(pair: Pair) -> None:
    sent = [pair.send(b"small"), pair.send(b"large" * 10_000)]
    assert pair.plugin.test(sent[0]) is pair.plugin.test(sent[1]) is None
    for content in (b"small", b"large" * 10_000):
        request, (buffer,) = pair.receive((len(content), 0))
        pair.wait(request)
        assert buffer.raw == content + b"?"
    for one in sent:
        pair.wait(one)


def test_more_requests_than_there_are(pair: Pair) -> None:
    """The plugin says "later" instead of growing."""
    buffer = pair.receive((1, 0))[1][0]
    count = 0
    while pair.plugin.irecv(pair.receiver, [(0, 1, 99)]):
        count += 1
        assert count < 10_000
    assert count >= 32 * 8 - 1
    pair.wait(pair.send(b"x"))
    assert buffer.raw == b"x?"


def test_a_message_too_large_for_its_buffer(pair: Pair) -> None:
    pair.send(b"12345")
    request, _ = pair.receive((4, 0))
    with pytest.raises(NetError) as caught:
        pair.wait(request)
    assert caught.value.code == INVALID_USAGE


def test_the_peer_closes_with_requests_under_way(pair: Pair) -> None:
    request, _ = pair.receive((4, 0))
    pair.plugin.close_send(pair.sender)
    with pytest.raises(NetError) as caught:
        pair.wait(request)
    assert caught.value.code == REMOTE_ERROR
    pair.sender.value = None


def test_a_receiver_that_closes_at_once_has_received() -> None:
    """Its last acknowledgements may be on other lanes than its farewell."""
    for _ in range(20):
        pair = Pair()
        sent = [pair.send(b"x" * 300_000) for _ in range(4)]
        received = [pair.receive((300_000, 0))[0] for _ in sent]
        for request in received:
            pair.wait(request)
        pair.plugin.close_receive(pair.receiver)
        assert [pair.wait(request)[0] for request in sent] == [300_000] * 4
        late = pair.send(b"late")
        with pytest.raises(NetError):
            pair.wait(late)
        pair.receiver.value = None
        pair.close()


def test_one_listener_for_several_peers() -> None:
    plugin = Plugin(net_plugin())
    handle, listener = plugin.listen()
    senders = [until(plugin.connecting(handle)) for _ in range(3)]
    receivers = [until(lambda: plugin.accept(listener)) for _ in range(3)]
    assert len({one.value for one in receivers}) == 3
    assert plugin.accept(listener) is None
    plugin.close_listen(listener)
    for sender, receiver in zip(senders, receivers, strict=True):
        plugin.close_send(sender)
        plugin.close_receive(receiver)
    plugin.finalize()


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("CWSNAP_NET_IFNAME", "=none"),
        ("CWSNAP_NET_SPREAD", "some"),
        ("CWSNAP_NET_CHUNK", "12k"),
        ("CWSNAP_NET_KEY_FILE", "/nowhere"),
        ("CWSNAP_NET_KEY", "short"),
    ],
)
def test_settings_that_make_no_sense(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], name: str, value: str
) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(NetError):
        Plugin(net_plugin())
    told = capfd.readouterr().err
    assert name in told
    assert (f"{name}={value}" in told) == (name != "CWSNAP_NET_KEY"), "every value but a key is repeated"


def test_signals_are_left_to_the_threads_of_the_job(pair: Pair) -> None:
    """One that came to the plugin's thread would not interrupt what waits for it."""
    status = dict(line.split(":\t", 1) for line in (plugin_thread() / "status").read_text().splitlines())
    blocked = int(status["SigBlk"], 16)
    assert all(blocked >> (number - 1) & 1 for number in (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD))


def test_over_ipv6(monkeypatch: pytest.MonkeyPatch, make_pair: Callable[[], Pair]) -> None:
    monkeypatch.setenv("CWSNAP_NET_FAMILY", "6")
    make_pair().carry(b"six" * 100_000)
