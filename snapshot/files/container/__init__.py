"""Stores the files that a container has written, and the libraries of ours that it has loaded, and restores
them into a new container (docs/internals/container-files.md).

Start at `changes_take.py` and `changes_restore.py`. `areas.py` decides which mounts are stored whole, and
`volumes/` adds the job's files on a wrapped pod's other volumes.
"""
