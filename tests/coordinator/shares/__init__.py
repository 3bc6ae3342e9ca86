"""How owners share a node."""
