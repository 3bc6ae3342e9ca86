"""Finds which container a process is in, and what its runtime says about it (docs/internals/runtimes.md).

Start at `lookup.py`, which returns the `Container` of `container.py`.
"""
