"""Finds which container a process is in, and what its runtime says about it
(docs/internals/container-files.md).

Start at `lookup.py`, which returns the `Container` of `container.py`.
"""
