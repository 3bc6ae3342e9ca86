"""Fabric probes: naming the faulty link between two switches, or clearing the network
(docs/internals/probes.md).

`run.py` asks the agents. The rest is pure: `plan.py` pairs NICs, `readings.py` joins the nodes' counts,
`links.py` turns routes into links, `locate.py` scores those, and `verdict.py` says what follows. `clocks.py`
only adds delays to show. `monitor.py` reads the run that is always on, for those who show or obey it.
"""
