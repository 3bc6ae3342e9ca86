"""Captures a job's files and folders during a take: which are copied, which are hashed, and when.

Start at `file_capture.py`. `required_paths.py` records the folders, FIFOs and socket paths that a restore
needs.
"""
