"""How owners share a node: the agent's sockets and calls, and memory (docs/internals/shares.md)."""
