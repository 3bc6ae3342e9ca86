"""Fabric probes: naming the faulty link between two switches, or clearing the network
(docs/internals/probes.md).

`run.py` asks the agents. The rest is pure: `plan.py` pairs NICs, `readings.py` joins the nodes' counts,
`links.py` turns routes into links, `locate.py` scores those, and `analysis.py` gives a verdict. `clocks.py`
only adds delays to show. `monitor.py` reads the run that is always on, for those who show or obey it.

A flow is a series of UDP probes from one source port of a NIC to another NIC, so ECMP keeps it on one route.
A trace finds that route by TTL, as traceroute does.
"""
