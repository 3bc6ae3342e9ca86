"""What a job wrote after its snapshot: a restore names it, and may set its checkpoints aside.

`folders.py` and `mentions.py` say where a job writes, and `entries.py` lists those folders. `moves.py` moves
checkpoints and puts them back. `own_checkpoints.py` finds the one that the job would load.
`restore.py` does all that for one restore (docs/internals/job-files.md).
"""
