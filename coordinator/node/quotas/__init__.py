"""Fair shares of a node for each owner: the agent's connections and calls, and running jobs.

`slots` has the counters that `connections` and `calls` use. See docs/internals/agents.md.
"""
