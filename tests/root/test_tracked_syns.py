"""After a move, the conntrack entries that lead new connections to the source are deleted, and no others."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.root

PROGRAM = """
import socket, subprocess
from pathlib import Path
from cw_snapshot.snapshot.kernel.net import conntrack, nft, tcp_diag
subprocess.run(['ip', 'link', 'set', 'lo', 'up'], check=True)
nft.apply('''table ip test {
chain dial { type nat hook output priority -100 ; tcp dport 2 dnat to 127.0.0.3 ; }
chain silent { type filter hook input priority 0 ; policy drop ; }
}''')
nft.apply('add chain ip test once { type filter hook output priority -300 ; }')
clients = {port: socket.socket() for port in (1, 2)}
for port, client in clients.items():
    client.setblocking(False); client.connect_ex(('127.0.0.2', port))
nft.apply('add rule ip test once drop')  # a repeated SYN would be tracked anew
waiting = tcp_diag.sockets(tcp_diag.TcpState.SYN_SENT)
dialling = sorted((one[:4] for one in waiting), key=lambda ends: ends[3])
conntrack.forget_leading_to({'127.0.0.2'}, dialling)
print(Path('/proc/sys/net/netfilter/nf_conntrack_count').read_text(), end=" ")
print(conntrack.reply_endpoints(6, dialling[1])[0])
"""


def test_one_that_has_been_redirected_already_stays_tracked() -> None:
    done = subprocess.run(["unshare", "--net", sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert done.stdout.split() == ["1", "127.0.0.3"], done.stderr


STALE = """
import select, socket, struct, subprocess, sys
from cw_snapshot.snapshot.kernel.net import conntrack, nft
from cw_snapshot.snapshot.network import stale_flows
from cw_snapshot.snapshot.network.translation.route_records import Redirect, RouteRecord
first_tracked, client_state, step = sys.argv[1:]
subprocess.run(['ip', 'link', 'set', 'lo', 'up'], check=True)
def new_client():
    client = socket.socket(); client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    client.bind(('127.0.0.1', 5000)); client.setblocking(False); client.connect_ex(('127.0.0.2', 4000))
    return client
def abort(*socks):
    for sock in socks:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack('ii', 1, 0)); sock.close()
source, destination = (socket.create_server((address, 4000)) for address in ('127.0.0.2', '127.0.0.3'))
client = new_client(); server = source.accept()[0]

# Tracking begins during the connection, and misses its end.
nft.apply('''table ip test {
chain dial { type nat hook output priority -100 ; tcp dport 1 dnat to 127.0.0.3 ; }
chain pause { type filter hook output priority -300 ; }
chain lock { type filter hook input priority 0 ; ip daddr 127.0.0.2 tcp flags & (syn | ack) == syn drop ; }
}''')
sender, receiver = (client, server) if first_tracked == 'client' else (server, client)
sender.send(b'x'); select.select([receiver], [], []); receiver.recv(1)
nft.apply('add rule ip test pause drop')
abort(server)
if client_state == 'closing':
    client.close()
elif client_state != 'open':
    abort(client)
nft.apply('add rule ip test dial ip daddr 127.0.0.2 dnat to 127.0.0.3')
if client_state == 'connecting':
    client = new_client()

record = RouteRecord(redirects=(Redirect('tcp', '127.0.0.2', 4000, '127.0.0.3'),), here=('127.0.0.1',))
print(len(conntrack.flows(6)))
if step == 'switch':
    stale_flows.forget_pending_connects(record, {'redirects': [], 'moves': {'127.0.0.2': '127.0.0.3'}})
else:
    conntrack.forget_by_replies(stale_flows.misleading_replies(conntrack.flows(6), record))
print(len(conntrack.flows(6)))
if client_state == 'connecting':
    nft.apply('flush chain ip test pause')
    destination.settimeout(10); destination.accept()
"""


@pytest.mark.parametrize("first_tracked", ["client", "server"])
@pytest.mark.parametrize(
    ("client_state", "step"),
    [("connecting", "switch"), *((state, "complete") for state in ("connecting", "gone", "closing", "open"))],
)
def test_a_stale_entry_goes_unless_its_connection_is_in_use(first_tracked, client_state, step):
    command = ["unshare", "--net", sys.executable, "-c", STALE, first_tracked, client_state, step]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["1", "1" if client_state == "open" else "0"]
