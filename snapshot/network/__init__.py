"""Handles a tree's network sockets: finds their peers, gives them new addresses on another node, and drops
their packets while the job is being restored or migrated.

Start at `addresses.py` and `lock.py` for a restore, and at `routes.py` for a migration. `translation/` has
the nftables rules and records that redirect old addresses, `tcp/` has the connections that criu can't keep,
and `unix/` the unix sockets.
"""
