"""The take, the restore and the migration of one tree, phase by phase.

Start with `participant.py`, which has the interface, then `take.py`, `restore.py` and `migration/`. The
coordinator's side is in coordinator/operations/.
"""
