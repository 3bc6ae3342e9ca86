"""Takes and restores one tree (a job's processes on one node): tree -> skeleton + pages, and back.

Start at take/tree_take.py, restore/tree_restore.py or migration/source.py, which drive the other folders.
containers/ has the checks of a container's mounts and rights.

This package knows /proc, ptrace, criu and GPUs, but no repository and no other node. It is internal: the
public API is what `cw_snapshot` itself exports.
"""
