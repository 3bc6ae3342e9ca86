"""Recording takes, restores and migrations while they run, aborting them, and deleting old records.

Start with `recording`. `records.operation_records` reads this machine's records, and `lookup` also those
in the cluster's store. See docs/internals/operations.md.
"""
