"""A tree's unix sockets: those that lead to the node's daemons, and connections that nobody has accepted yet.

docs/internals/daemons.md has the reasons.
"""
