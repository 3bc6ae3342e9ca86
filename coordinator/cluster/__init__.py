"""How a command works with the nodes of a cluster: calling agents, and starting, surveying and stopping jobs.

Start with `agents.py`, which reads the cluster file and has the client of an agent. `leases.py` keeps a job
from running twice, and `caches/` finds and copies the snapshots that the agents hold.
"""
