"""The checks of a running tree, which tell its user early that a take would be refused
(docs/internals/hazards.md). Start at `watcher.py`. `stored_files.py` checks ahead of a restore.
"""
