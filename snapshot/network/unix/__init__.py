"""Handles a tree's unix sockets that lead to the node's daemons, or that nobody has accepted yet.

`findings.py` and `backlog.py` run before the dump, `peer_images.py` after it, and `datagram_peers.py` in a
restore. docs/internals/descriptors.md#the-nodes-daemons has the reasons.
"""
