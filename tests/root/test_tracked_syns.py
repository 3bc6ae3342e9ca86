"""After a move, only the SYNs that still lead to the source are forgotten."""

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
