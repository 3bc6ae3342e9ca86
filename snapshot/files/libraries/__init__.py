"""Stores copies of the libraries that a job has mapped, so that it can be restored on a node that was
patched.

Start at `selection.py`; `take.py` and `restore.py` do the copying. Containers need none of this, since their
libraries come with their image. Nothing here knows the repository or the phases of an operation.
"""
