"""Puts a job's files and folders back before criu restores it.

`comparison.py` inspects each file, `rules.py` decides what to do with it, and `file_changes.py` does that.
Start at `rules.py`.
"""
