"""What the agent accepts from users, and how it copes with their clients."""

from __future__ import annotations

import json
import os
import socket
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.cli import user_client, user_service
from cw_snapshot.cli.main import main
from cw_snapshot.cli.user_rules import Request, check
from cw_snapshot.coordinator.node import local_socket
from cw_snapshot.errors import CwError, ExitCode, UsageError
from tests.engine import eventually


@pytest.mark.parametrize(
    "line",
    [
        *("repo prune", "--version", "abort latest", "list --repo=x", "ps --state-dir x", "ps --config x"),
        *("take j --pid 2", "take j --force", "take --container c", "take j --name best", "rm s --force"),
        *("restore s --trust", "restore s --into c", "restore s --nodes a", "restore s --key-file k"),
        *(
            "restore --files redirect d s",
            "restore s --files keep --files=redirect=d",
            "stop j --assume-dead a",
        ),
        *("run --job-id al.j --user root x", "run --job-id al.j --nodes a x", "run --job-id alma.j x"),
        *("run --job-id al.j --job-id j x", "run --job-id al.j --label kubernetes.pod=p x"),
    ],
)
def test_what_is_for_root(line: str) -> None:
    with pytest.raises(CwError) as raised:
        check(main, line.split(), ["al"], nodes=False)
    assert raised.value.exit_code is ExitCode.NOT_PERMITTED


@pytest.mark.parametrize("line", ["ps -a --json", "run --job-id al.j pip --user", "restore s --nodes a"])
def test_what_is_for_users(line: str) -> None:
    check(main, line.split(), ["al"], nodes=True)


_TEXT = st.sampled_from(["run", "take", "--job-id", "--name", "--", "\0", "\ud800", "="]) | st.text()
_VALUE = st.recursive(
    _TEXT | st.none(), lambda inner: st.lists(inner) | st.dictionaries(_TEXT, inner), max_leaves=5
)


@settings(derandomize=True)
@given(st.lists(_TEXT) | _VALUE, st.just({}) | _VALUE, st.binary())
def test_any_request_is_read_or_refused(words: object, environment: object, noise: bytes) -> None:
    for data in (json.dumps({"words": words, "environment": environment}).encode(), noise, b"[" * 9999):
        with suppress(CwError):
            check(main, Request.parse(data).words, ["al"], nodes=False)


def test_a_request_has_a_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(user_service, "_LARGEST_REQUEST", 10)
    ours, client = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with ours, client, pytest.raises(UsageError, match="larger"):
        client.send(user_client.REQUEST + bytes(11))
        user_service._receive(ours)


def test_a_client_that_reads_nothing_does_not_hold_a_take() -> None:
    (reader, writer), (ours, client) = os.pipe(), socket.socketpair(type=socket.SOCK_SEQPACKET)
    words = [sys.executable, "-c", "print('x' * (4 << 20)); raise SystemExit(7)"]
    child = os.posix_spawn(words[0], words, os.environ, file_actions=[(os.POSIX_SPAWN_DUP2, writer, 1)])
    os.close(writer)
    with ours, client, os.fdopen(reader):
        assert user_service.Relay(ours, child, {reader: user_client.STDOUT}, may_wait=False).until_end() == 7


def test_connections_are_limited(lasting: Path) -> None:
    path, environment = lasting / "s", {**os.environ, "CW_SNAPSHOT_STATE_DIR": str(lasting / "state")}
    local_socket.serve(path, user_service.__name__, environment, local_socket.Limits(each=1))
    with pytest.raises(local_socket.SocketError, match="another agent"):
        local_socket.serve(path, user_service.__name__, environment)

    def answer() -> bytes:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as client:
            client.connect(str(path))
            client.shutdown(socket.SHUT_WR)
            return b"".join(iter(lambda: client.recv(1 << 16), b""))

    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as silent:
        silent.connect(str(path))
        assert not answer()
    assert b"incomplete" in eventually("there is room again", answer)
