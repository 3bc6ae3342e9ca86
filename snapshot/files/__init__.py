"""A tree's files, folders and special descriptors: what a take records, and what a restore puts back.

Start at `records.py`, the record of one file. `take/` captures files, and `restore/` compares and recreates
them. `access/` limits a restore to what the job's owner may do. `container/` stores what a container has
written. `special/` handles deleted files, terminals, timers and inotify watches. Nothing here knows the
repository or the phases of an operation.
"""
