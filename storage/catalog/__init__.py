"""What a repository contains: its snapshots, their order and owners, which of them are protected from
deletion (pins) or expire (retention), and the lists of data to delete later (the trash).

Start with `repository.py`, which opens a repository, and lists, finds and commits snapshots.
"""
