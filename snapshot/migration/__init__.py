"""What one tree does in a live migration: leave its node (source.py), arrive on another (target.py), or stay
and only pause while other trees of the job move (paused_peer.py).

Nothing here talks to another node: the coordinator supplies a `PageSender` that carries the data, and decides
whether the migration commits.
"""
