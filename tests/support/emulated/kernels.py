"""What `test_kernels.py` shares with other tests."""

from __future__ import annotations

MODULES = (
    "nf_tables",
    "unix_diag",
    "tcp_diag",
    "udp_diag",
    "raw_diag",
    "netlink_diag",
    "af_packet_diag",
    "veth",
    "tun",
)
