"""The hook that lets a data-parallel job go on at the same step after a death (docs/internals/same-step.md).

It runs inside the job's Python, 3.9 or newer, and imports only the standard library, torch and itself.
"""
