"""Linux interfaces: /proc, page maps, cgroups, nftables, process trees.

Knows nothing of criu or snapshots.
"""
