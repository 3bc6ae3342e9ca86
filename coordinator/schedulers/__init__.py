"""Cluster schedulers: node states, spare nodes and draining (docs/guides/healing.md).

`scheduler.py` has the interface, `slurm.py` and `plain.py` implement it, and `choice.py` chooses between
them. `membership.py` says which nodes are spares, drained or off. `kubernetes/` reads and marks pods and
nodes.
"""
