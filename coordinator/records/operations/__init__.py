"""Recording takes, restores and migrations while they run, aborting them, and deleting old records.

Start with `recording`. `records.operation_records` reads the records. See docs/internals/operations.md.
"""
