"""Healing: a policy's automatic recovery after a node loss, and its migration away from unhealthy nodes.

`migration` and `recovery` are the loops that decide to act, within the limits in `decisions`.
`health_checker` asks the nodes, `health_issues` interprets their sensors, and `healer` runs the loops for
each job.
"""
