"""Files of /proc and /sys that a job holds, and what each means on the node of a restore.

docs/internals/kernel-files.md has the rules and their reasons.
"""
