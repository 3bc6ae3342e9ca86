"""Copies of the libraries that a job has mapped, so that it can be restored on a node that was patched.

Not for containers: their libraries come with their image. Knows nothing of the store or of phases.
"""
