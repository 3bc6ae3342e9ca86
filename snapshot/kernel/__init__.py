"""What Linux shows and does: /proc, page maps, cgroups, nftables, process trees.

Knows nothing of criu or snapshots.
"""
