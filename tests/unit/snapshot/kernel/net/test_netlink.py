import socket
from ipaddress import ip_address

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.kernel.net import netlink, tcp_diag


@settings(derandomize=True, deadline=None)
@given(st.binary(max_size=96))
def test_any_bytes_parse_as_messages_and_attributes(data: bytes) -> None:
    assert sum(map(len, netlink.attributes(data).values())) <= len(data)
    assert sum(len(body) for _, body in netlink.messages(data)) <= len(data)


def test_the_kernels_error_is_raised() -> None:
    with netlink.sock_diag() as link, pytest.raises(OSError, match="sock_diag: Invalid argument"):
        list(netlink.request(link, netlink.BY_FAMILY, netlink.REQUEST_ALL, b""))


def test_a_connection_that_nobody_has_accepted() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        client.sendall(b"hello")
        (found,) = tcp_diag.sockets(tcp_diag.TcpState.ESTABLISHED, port=server.getsockname()[1])
        assert (found.remote, found.remote_port) == (ip_address("127.0.0.1"), client.getsockname()[1])
        assert (found.unread, found.inode) == (5, 0)
