"""A tree's sockets: their peers, their new addresses, and the lock that keeps them quiet.

Talks to no other node.
"""
