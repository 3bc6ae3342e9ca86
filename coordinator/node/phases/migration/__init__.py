"""A node's part of a live migration.

`source.py`, `destination.py` and `staying.py` are the three roles. `commit.py` commits or aborts the
migration, and `watchdog.py` finishes it if a worker dies. The coordinator's side is in
coordinator/operations/migration/.
"""
