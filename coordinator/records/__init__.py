"""The state directory's records of jobs and operations.

Never takes or restores, and talks to no other node.
"""
