"""What the agents' caches hold, as a command sees it, and copying it to a second node.

Start with `inventory.py`. A node's own cache is in coordinator/dataplane/cache/.
"""
