"""A tree's files, folders and special descriptors: what a take records, and what a restore puts back.

Start at `records.py`, the record of one file. `take/` captures files, and `restore/` compares and recreates
them. `access/` limits a restore to what the job's owner may do. `container/` stores what a container has
written. `special/` handles deleted files, terminals, timers and inotify watches. `descriptors/` has a row for
each type of descriptor. `libraries/` stores mapped libraries, `proc_sys/` finds files of /proc and /sys
again, and `job_log/` has the job's log. Nothing here knows the repository or the phases of an operation.

A "stream" is a named blob of a snapshot, such as the copy of a file. A "place" is a folder, FIFO or socket
path that a restore needs or recreates (`take/required_paths.py`).

In criu's files.img, an entry's `reg` is a file that criu opens by path, unless it is marked `ext` and so is
handed to criu as a descriptor. `usk` is a unix socket, `tty` a terminal, and `ify.wd` lists inotify watches.
"""
