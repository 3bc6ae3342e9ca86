"""A descriptor is on its way from one process to another at the take, as with a DataLoader's workers."""

from __future__ import annotations

import pytest

from tests.support.root.next_node import result, start

pytestmark = pytest.mark.root

# Each side's own file has the same number, so that a mix-up gives a wrong result and no error.
PAIRS = """
import socket
pairs = [socket.socketpair() for _ in range(4)]
is_child = not os.fork()
name = "child" if is_child else "parent"
with open(name, "w") as file: file.write(name)
own = os.open(name, os.O_RDONLY)
ends = []
for number, pair in enumerate(pairs):
    pair[(number + is_child) % 2].close()
    ends.append(pair[(number + is_child + 1) % 2])
sent, awaited = (ends[:2], ends[2:]) if is_child else (ends[2:], ends[:2])
for end in ends if BOTH_WAYS else sent:
    socket.send_fds(end, [b"x"], [own])
def received():
    return [os.pread(socket.recv_fds(end, 1, 1)[1][0], 9, 0).decode() for end in awaited]
if is_child:
    open("sent", "w").close()
    while not os.path.exists("go"): time.sleep(0.02)
    print(*received(), flush=True)
    os._exit(0)
while not os.path.exists("sent"): time.sleep(0.02)
"""


@pytest.mark.every_criu("criu4.2-oldkernel", others_slow=True)
def test_each_gets_the_others_file(engine, lasting):
    start(engine, lasting, f"BOTH_WAYS = False{PAIRS}", "os.wait(); print(*received())")
    engine.take("job", "--stop")
    engine.restore("latest:job")
    assert result(engine, lasting) == ["parent parent", "child child"]


def test_both_ways_at_once_is_no_snapshot(engine, lasting):
    start(engine, lasting, f"BOTH_WAYS = True{PAIRS}", "os.wait(); print(*received())")
    refused = engine.run("take", "job", "--stop", "--max-pause", "60s")
    assert refused.code in (4, 5) and "sending each other file descriptors" in refused.err, refused
    assert result(engine, lasting) == ["parent parent", "child child"]
