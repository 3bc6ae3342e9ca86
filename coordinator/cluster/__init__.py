"""How a command works with the nodes of a cluster: calling agents, starting and stopping jobs, leases,
caches.

Start with `agents.py`, which reads the cluster file and has the client of an agent.
"""
