"""A node's part in the mirror (docs/internals/mirror.md): it gives slots in memory to its ranks, copies their
versions to another node, and holds the versions of a third.
"""
