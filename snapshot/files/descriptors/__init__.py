"""Classifies every descriptor and mapping of a job, and checks what a restore needs for each.

Start at `table.py`, which has a row for each type (docs/internals/descriptors.md).
"""
