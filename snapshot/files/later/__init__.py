"""What a job wrote after its snapshot: a restore names it, and may set its checkpoints aside.

`folders.py` says where a job writes, `entries.py` lists those folders, `moves.py` moves checkpoints and puts
them back, and `restore.py` does all that for one restore (docs/internals/job-files.md).
"""
