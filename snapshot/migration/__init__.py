"""One tree's role in a live migration: its source (source.py), its target (target.py), or a peer that only
pauses (paused_peer.py).

Nothing here talks to another node: the coordinator supplies a `PageSender`, and decides whether the migration
commits.
"""
