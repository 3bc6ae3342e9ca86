"""Keeps the settings that criu drops: CPU affinity, NUMA policies, I/O priority, timer slack, the coredump
filter and some TCP options (docs/internals/take-and-restore.md#cpu-affinity-and-numa-policies).

`capture.py` reads them in a take, `fitting.py` maps them to the new node, and `restore.py` applies them.
Start at `records.py`.
"""
