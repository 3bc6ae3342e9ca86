"""Exporting a snapshot as a folder that plain criu restores without cw-snapshot. Start at folder.py.

Nothing here knows the repository or starts a process.
"""
