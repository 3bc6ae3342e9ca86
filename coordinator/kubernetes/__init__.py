"""Protects jobs in Kubernetes that know nothing of cw-snapshot (docs/internals/unchanged-pods.md).

`admission` wraps their pods, `driver` starts those on each node, and `runner` is the policy runner's part.
"""
