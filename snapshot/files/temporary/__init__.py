"""The files and folders that a job has made in /tmp, /dev/shm and its TMPDIR, and need not hold open.

`ownership.py` finds out which are the job's, `take.py` copies them, and `restore.py` makes them again
(docs/internals/job-files.md).
"""
