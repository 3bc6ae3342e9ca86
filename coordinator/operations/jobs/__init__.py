"""One handle for a job, whether it runs on this machine or on the nodes of a cluster.

Start at `handle.py`, the interface. `local.py` and `cluster.py` implement it, and `lookup.py` chooses between
them. Takes and restores have an interface of their own, in `operations/executor.py`.
"""
