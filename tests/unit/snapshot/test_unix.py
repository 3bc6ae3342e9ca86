"""The kernel's list of unix sockets, and what preflight says about one that leads outside."""

from __future__ import annotations

import socket
import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.network.unix import diag
from cw_snapshot.snapshot.network.unix.findings import ExternalConnection, finding_for


@pytest.mark.parametrize(
    ("name", "unread", "unsent", "code"),
    [
        (b"/var/lib/sss/pipes/nss", 0, 0, None),
        (b"/run/systemd/userdb/io.systemd.Multiplexer", 0, 0, None),
        (b"/var/run/nslcd/socket", 0, 0, None),
        (b"/var/lib/sss/pipes/nss", 1, 0, "unix-closed"),
        (b"/var/lib/sss/pipes/nss", 0, 1, "unix-closed"),
        (b"/home/me/dev/log", 0, 0, "unix-closed"),
        (b"\0abstract\xff", 0, 0, "unix-closed"),
        (b"", 0, 0, "unix-outside"),
    ],
)
def test_only_an_idle_connection_to_a_known_service_is_silent(
    name: bytes, unread: int, unsent: int, code: str | None
) -> None:
    end = diag.UnixSocket(7, socket.SOCK_STREAM, diag.ESTABLISHED, unread=unread, unsent=unsent)
    found = finding_for(ExternalConnection(end, "pid 1 fd 3", peer_name=name))
    assert (found and found.code) == code


@settings(derandomize=True, max_examples=200)
@given(
    st.lists(st.tuples(st.integers(0, 40), st.integers(0, 7), st.binary(max_size=12))), st.binary(max_size=40)
)
def test_damaged_answers_are_parsed(attributes: list[tuple[int, int, bytes]], tail: bytes) -> None:
    body = struct.pack("=xBBxI8x", 1, 1, 7)
    body += b"".join(struct.pack("=HH", size, kind) + data for size, kind, data in attributes)
    assert diag.parse([body + tail, tail[:15]])[7].state == 1
