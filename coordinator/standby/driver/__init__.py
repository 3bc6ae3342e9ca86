"""The driver on every node. It mounts cw-standby into wrapped pods, and tells them how to start.

It needs no agent, repository or secret, so that pods start without those (docs/internals/unchanged-pods.md).
"""
