"""One tree's part in a live migration: leaving, arriving, or standing by.

Knows no other node: bytes leave through a carrier that the coordinator supplies.
"""
