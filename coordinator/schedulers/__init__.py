"""Cluster schedulers: node states, spare nodes and draining (docs/guides/failures.md).

`scheduler` has the interface, `slurm` and `plain` implement it, and `choice` chooses one.
`membership` says which nodes are spares, drained or off.
"""
