"""A tree's files, folders and special descriptors: what a take records, and what a restore puts back.

Start at `records.py`, the record of one file. `take/` captures files, and `restore/` compares and recreates
them. `access/` limits a restore to what the job's owner may do. `container/` stores what a container has
written. `special/` handles deleted files, terminals, timers and inotify watches. `descriptors/` has a row for
each type of descriptor. `libraries/` stores mapped libraries, `proc_sys/` finds files of /proc and /sys
again, and `job_log/` has the job's log. Nothing here knows the repository or the phases of an operation.
"""
