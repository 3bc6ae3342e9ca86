"""`take --stop` ends no job whose restore would hang (P6), and leaves no client waiting."""

from __future__ import annotations

import shutil
import socket

import pytest

from tests.support.root.next_node import result, start

pytestmark = pytest.mark.root


def test_unread_bytes_of_a_terminal_refuse_it(engine, lasting):
    start(
        engine,
        lasting,
        "master, slave = os.openpty(); os.write(slave, b'answer')",
        "print(os.read(master, 9))",
    )
    refused = engine.run("take", "job", "--stop", "--force")
    assert refused.code == 4 and "/dev/pts/" in refused.err
    assert engine.snapshots() == []
    assert result(engine, lasting) == ["b'answer'"]


def test_a_lone_end_of_file_does_not(engine, lasting):
    start(engine, lasting, "master, slave = os.openpty(); os.write(master, bytes([4]))", "")
    report = engine.take("job", "--stop")
    assert report["retries"] == [] and "terminal-unread" in str(report["findings"])


def test_a_client_of_the_scheduler_is_refused_by_name(engine, lasting):
    shutil.copy("/bin/sleep", lasting / "srun")
    start(engine, lasting, "import subprocess; subprocess.Popen(['./srun', '600'])", "")
    refused = engine.run("take", "job", "--stop", "--force")
    assert refused.code == 3 and "(srun)" in refused.err
    assert engine.running() == ["job"]


def test_a_waiting_peer_is_reset(engine, lasting):
    with socket.create_server(("127.0.0.1", 0)) as server:
        start(engine, lasting, f"import socket; link = socket.create_connection({server.getsockname()})", "")
        with server.accept()[0] as peer:
            engine.take("job", "--stop")
            peer.settimeout(30)
            with pytest.raises(ConnectionResetError):
                peer.recv(1)
