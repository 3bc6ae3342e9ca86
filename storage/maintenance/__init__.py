"""Maintenance of a repository: prune, verify, rebuild the index, and report space usage.

`prune.py`, `verify.py`, `verify_repository.py`, `rebuild_index.py` and `stats.py` each serve one command.
`free_at_once.py` serves a training's own retention.
"""
