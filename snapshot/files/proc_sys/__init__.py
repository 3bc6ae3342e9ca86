"""Records the files of /proc and /sys that a job holds, and finds their counterparts on the node of a
restore.

Start at `rules.py`. docs/internals/descriptors.md#files-of-proc-and-sys has the reasons.
"""
