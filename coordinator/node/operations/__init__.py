"""The take and the restore of one tree, phase by phase.

Start with `participant.py`, which has the interface, then `take.py` and `restore.py`. The coordinator's side
is in coordinator/operations/.
"""
