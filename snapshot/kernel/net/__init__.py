"""The kernel's network interfaces: netlink, nftables, connection tracking and TCP socket diagnostics."""
