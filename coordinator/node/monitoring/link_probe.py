"""A node's part of `cw-snapshot network test`, which measures the rate between nodes' NICs
(docs/internals/probes.md#slow-ranks-and-links).

The receiver connects to the sender, proves that it knows the test's random key, and times what arrives by its
own clock.

Both ends bind to their NIC and address. The receiver gets 16 random bytes, and answers with their HMAC-SHA256
under the key, which came over the agents' TLS. Then it counts zeros for a quarter of the round, at most 0.5
s. Listeners close at the test's deadline even if the command dies.
"""

from __future__ import annotations

import ctypes
import fcntl
import hmac
import json
import os
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from typing import Any

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol.keyed_server import KeyedServer
from cw_snapshot.coordinator.protocol.messages.probes import NicFactsAnswer, NicFactsJson
from cw_snapshot.coordinator.protocol.messages.topics import (
    LinkListenAnswer,
    LinkListenQuestion,
    LinkMeasureAnswer,
    LinkMeasureQuestion,
    LinkTestQuestion,
    NicJson,
    NicsAnswer,
    NoAnswer,
    PathJson,
    PathResultJson,
)
from cw_snapshot.snapshot.native import tool

_NONCE_BYTES = 16
_PROOF_BYTES = 32
_BLOCK_BYTES = 1 << 20
_SIOCETHTOOL = 0x8946
_ETHTOOL_GSET = 1
_ETHTOOL_GDRVINFO = 3
_DRIVER = struct.Struct("4x32s32s32s96x")
"""The name, version and firmware in struct ethtool_drvinfo."""
_SPEED = struct.Struct("12xH14xH14x")
"""The layout that unpacks the low and high 16 bits of a NIC's link speed from struct ethtool_cmd
(linux/ethtool.h).
"""
_SPEED_UNKNOWN_HIGH = 0xFFFF
_IFREQ = struct.Struct("16sP16x")  # the NIC's name, and a pointer to the command
_tests: dict[str, tuple[threading.Timer, list[KeyedServer[float]]]] = {}
"""By the key of each running test: the timer that ends it, and its listeners."""


def nics(_node: str, _settings: Settings, _question: LinkTestQuestion) -> NicsAnswer:
    """Answer the coordinator's question `nics`: this node's NICs that have a global address."""
    return {"nics": [nic for nic, _ in _nics_with_mtus()]}


def nic_facts(_node: str, _settings: Settings, _question: NoAnswer) -> NicFactsAnswer:
    """Answer the coordinator's question `probe-nics`: the same NICs, with what should be alike on
    all nodes.
    """
    facts: list[NicFactsJson] = []
    for nic, mtu in _nics_with_mtus():
        texts = _ethtool(nic["name"], _ETHTOOL_GDRVINFO, _DRIVER)
        driver, version, firmware = (text.partition(b"\0")[0].decode(errors="replace") for text in texts)
        facts.append({**nic, "mtu": mtu, "driver": f"{driver} {version}".strip(), "firmware": firmware})
    return {"nics": facts}


def _nics_with_mtus() -> Iterator[tuple[NicJson, int]]:
    ip_command = subprocess.run([tool("ip"), "-json", "address"], capture_output=True, check=True, timeout=10)
    for link in json.loads(ip_command.stdout.decode(errors="replace")):
        global_addresses = [entry for entry in link.get("addr_info", []) if entry.get("scope") == "global"]
        if global_addresses and "LOOPBACK" not in link["flags"]:
            # Prefer IPv4, and then the largest network.
            best = min(global_addresses, key=lambda entry: (entry["family"] != "inet", entry["prefixlen"]))
            name = link["ifname"]
            address = f"{best['local']}/{best['prefixlen']}"
            carrier = "LOWER_UP" in link["flags"]
            yield {"name": name, "address": address, "carrier": carrier, "speed": _speed(name)}, link["mtu"]


def _speed(nic: str) -> int:
    """Return a NIC's speed in Mbit/s; 0 if the driver does not tell. It is not read from /sys, which may show
    another network namespace.
    """
    low, high = _ethtool(nic, _ETHTOOL_GSET, _SPEED)
    return 0 if high == _SPEED_UNKNOWN_HIGH else int(high << 16 | low)


def _ethtool(nic: str, number: int, layout: struct.Struct) -> tuple[Any, ...]:
    """Return the driver's answer to an ethtool command; zeros if it has none."""
    command = ctypes.create_string_buffer(struct.pack("I", number), layout.size)
    with suppress(OSError), socket.socket() as handle:
        fcntl.ioctl(handle, _SIOCETHTOOL, _IFREQ.pack(nic.encode(), ctypes.addressof(command)))
    return layout.unpack(command.raw)


def listen(_node: str, _settings: Settings, question: LinkListenQuestion) -> LinkListenAnswer:
    """Answer the coordinator's question `link-listen`: listen on the given NICs, and send test data to each
    peer that knows the random key of this `network test`.
    """
    key = question["key"]
    ports = {}
    errors = {}
    servers = []
    for nic, address in question["nics"].items():
        try:
            listener = _bound_socket(nic, address)
        except OSError as error:
            errors[nic] = error.strerror
            continue
        listener.listen(socket.SOMAXCONN)
        server = _start_server(listener, key, question["patience"])
        servers.append(server)
        ports[nic] = server.port
    timer = threading.Timer(question["seconds"], _close, [key])  # the command may die
    timer.daemon = True
    _tests[key] = timer, servers
    timer.start()
    return {"ports": ports, "errors": errors}


def close(_node: str, _settings: Settings, question: LinkTestQuestion) -> NoAnswer:
    """Answer the coordinator's question `link-close`: close the listeners of one `network test`."""
    _close(question["key"])
    return {}


def _close(key: str) -> None:
    test = _tests.pop(key, None)
    if test:
        timer, servers = test
        timer.cancel()
        for server in servers:
            server.close()


def _bound_socket(nic: str, address: str) -> socket.socket:
    endpoint = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    try:
        endpoint.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, nic.encode())
        # Closing discards what is unsent, which would disturb the next round.
        endpoint.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with suppress(OSError):  # BBR would hide lost packets
            endpoint.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")
        endpoint.bind((address, 0))
    except OSError:
        endpoint.close()
        raise
    return endpoint


def _start_server(listener: socket.socket, key: str, patience: float) -> KeyedServer[float]:
    def check_proof(peer: socket.socket) -> float:
        deadline = time.monotonic() + patience
        nonce = os.urandom(_NONCE_BYTES)
        peer.sendall(nonce)
        if not hmac.compare_digest(_read(peer, _PROOF_BYTES, deadline), _proof(key, nonce)):
            raise ConnectionError("it has another key")
        return deadline

    def send(peer: socket.socket, deadline: float) -> None:
        block = bytes(_BLOCK_BYTES)
        while True:
            _with_deadline(peer, deadline).send(block)

    server = KeyedServer("link test", listener, check_proof, send, timedelta(seconds=patience))
    server.start()
    return server


def _proof(key: str, nonce: bytes) -> bytes:
    return hmac.digest(key.encode(), b"cwsnap link test\0" + nonce, "sha256")


def _with_deadline(peer: socket.socket, deadline: float) -> socket.socket:
    seconds_left = deadline - time.monotonic()
    if seconds_left <= 0:
        raise TimeoutError
    peer.settimeout(seconds_left)
    return peer


def _read(peer: socket.socket, count: int, deadline: float) -> bytes:
    received = b""
    while len(received) < count:
        chunk = _with_deadline(peer, deadline).recv(count - len(received))
        if not chunk:
            raise ConnectionResetError(0, "closed by the peer")
        received += chunk
    return received


def measure(_node: str, _settings: Settings, question: LinkMeasureQuestion) -> LinkMeasureAnswer:
    """Answer the coordinator's question `link-measure`: receive test data from all given senders at once,
    each over the given NIC, and return the rates.
    """
    with ThreadPoolExecutor(len(question["paths"])) as pool:
        return {"results": list(pool.map(lambda path: _receive(path, question), question["paths"]))}


def _receive(path: PathJson, question: LinkMeasureQuestion) -> PathResultJson:
    deadline = time.monotonic() + question["patience"] - question["seconds"]
    timeout_reason = "no answer"
    try:
        with _bound_socket(path["nic"], path["address"]) as peer:
            _with_deadline(peer, deadline).connect((path["peer"], path["port"]))
            peer.sendall(_proof(question["key"], _read(peer, _NONCE_BYTES, deadline)))
            timeout_reason = "only small packets arrive; compare the MTUs"
            count = len(_read(peer, 1, deadline))
            buffer = bytearray(_BLOCK_BYTES)
            end = time.monotonic() + question["seconds"]
            with suppress(TimeoutError):
                # MSG_TRUNC discards without copying (tcp(7)).
                while chunk_bytes := _with_deadline(peer, end).recv_into(buffer, 0, socket.MSG_TRUNC):
                    count += chunk_bytes
    except OSError as error:
        return {"rate": 0, "error": error.strerror or timeout_reason}
    return {"rate": count / question["seconds"], "error": ""}
