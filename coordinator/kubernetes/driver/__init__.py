"""The driver on every node. It mounts cw-standby into wrapped pods, and tells them how to start.

A wrapped pod is one whose command our admission webhook has put behind cw-standby.

The driver needs no agent, repository or secret, so that pods start without those
(docs/internals/unchanged-pods.md).
"""
