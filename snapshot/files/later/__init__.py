"""What a job wrote after its snapshot: a restore names it, and may set its checkpoints aside.

`folders.py` and `mentions.py` say where a job writes, and `entries.py` lists those folders. `moves.py` moves
checkpoints and puts them back. `restore.py` does all that for one restore (docs/internals/job-files.md).
"""
