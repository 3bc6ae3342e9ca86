"""The records of jobs: how each was started, by whom, and whether it still runs.

Start with `local` (jobs and trees on this node) and `cluster` (jobs on several nodes, as their coordinator
knows them). `storage/` keeps the latter, and `index/` lists the jobs that may be running.
"""
