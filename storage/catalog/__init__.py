"""What a repository contains: its snapshots, their order, owners, pins and retention, and the trash.

Start with `repository.py`, which opens a repository, and lists, finds and commits snapshots.
"""
