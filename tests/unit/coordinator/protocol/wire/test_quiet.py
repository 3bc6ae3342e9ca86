"""gRPC's own log lines stay out of a command's output."""

from __future__ import annotations

import subprocess
import sys

import pytest

_SERVER_STOPS_IN_A_CALL = """
import concurrent.futures, os, grpc
from cw_snapshot.coordinator.cluster.agents import AgentClient
from cw_snapshot.coordinator.host import runtime

client = AgentClient("n1", "127.0.0.1:0", grpc.ssl_channel_credentials())  # never connects
async def open_channel():
    return client.channel
runtime.wait_for(open_channel())
print(os.environ.get("GRPC_VERBOSITY"))
stop = grpc.unary_unary_rpc_method_handler(lambda *_: server.stop(0) and server.wait_for_termination(1))
handler = grpc.method_handlers_generic_handler("a", {"b": stop})
server = grpc.server(concurrent.futures.ThreadPoolExecutor(), [handler])
port = server.add_insecure_port("127.0.0.1:0")
server.start()
with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
    channel.unary_unary("/a/b").future(b"").exception()
"""


def test_a_server_that_stops_is_not_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GRPC_VERBOSITY", raising=False)
    done = subprocess.run([sys.executable, "-c", _SERVER_STOPS_IN_A_CALL], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "goaway" not in done.stderr
    assert done.stdout == "None\n", "jobs would inherit it"
