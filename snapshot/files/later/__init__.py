"""What a job wrote after its snapshot: a restore names it, and may set its checkpoints aside.

`folders.py` and `mentions.py` say where a job writes, and `entries.py` lists those folders. `authorship.py`
tells its checkpoints from a person's copies, and `moves.py` moves them and puts them back.
`own_checkpoints.py` finds the one that the job would load. `restore.py` does all that for one restore, and
`rotation.py` gives them back to the running job (docs/internals/job-files.md).
"""
