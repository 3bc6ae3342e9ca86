"""Staging pages in the restoring criu, so that restored processes get them by mremap(2) instead of a copy.

Start at page_staging.py. docs/internals/remapping.md explains the method.
"""
