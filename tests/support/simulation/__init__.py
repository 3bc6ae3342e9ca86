"""A cluster in one process, on virtual time: docs/internals/simulation.md.

The modules of this folder change the interpreter for good, so only `python -m tests.support.simulation`
imports them. Tests use `seeds.py`, which starts that program.
"""
