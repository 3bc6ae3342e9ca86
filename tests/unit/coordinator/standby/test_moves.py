"""What cw-standby does when its tree moves away, or one may arrive. The test plays agent and cw-init."""

from __future__ import annotations

import os
import socket
from contextlib import contextmanager

import pytest

from cw_snapshot.coordinator.node.local_socket import credentials
from cw_snapshot.coordinator.standby.request import MAX_MESSAGE_BYTES, parse
from cw_snapshot.snapshot.restore.target import _copy_descriptor
from tests.support.coordinator.notice import agent, asked, standby  # noqa: F401


@contextmanager
def begun(listener):
    """Accept a `begin`, and yield its connection and cw-init's end of the tether."""
    with listener.accept()[0] as connection:
        request = parse(connection.recv(MAX_MESSAGE_BYTES), {})
        process = os.pidfd_open(credentials(connection)[0])
        with socket.socket(fileno=_copy_descriptor(process, request.number)) as tether:
            os.close(process)
            yield connection, tether


@pytest.mark.parametrize("said", [[b"begin"], [b"begin", b"exit 137 9"]])
def test_it_waits_again_if_the_agent_died_and_the_move_was_aborted(agent, said):  # noqa: F811
    with standby("USR1", "false") as process:
        with begun(agent) as (connection, tether):
            connection.send(b"expect")
            for word in said:
                tether.send(word)
        with asked(agent, "ended") as connection:
            connection.send(b"none")
        with begun(agent) as (connection, tether):
            for word in (b"begin", b"exit 137 9", b"begin", b"exit 7 0"):  # one move aborted, one committed
                tether.send(word)
            connection.send(b"restored here")
        asked(agent, "ended").close()
        assert process.wait() == 7


@pytest.mark.parametrize(("answer", "status"), [(b"exit 0", 0), (b"none", 4)])
def test_the_agent_says_whether_a_killed_init_was_a_move(agent, answer, status):  # noqa: F811
    with standby("USR1", "false") as process:
        with begun(agent) as (connection, tether):
            tether.send(b"begin")
            connection.send(b"restored here")
        asked(agent, "ended").close()  # an agent that dies
        with asked(agent, "ended") as connection:
            connection.send(answer)
        assert process.wait() == status
