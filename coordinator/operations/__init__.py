"""Takes, restores and migrations of a whole job, as the coordinator runs them.

Start with `take.py` and `restore.py`. `phase_driver.py` runs their phases, and an `Executor` hides whether
the job is on this machine or on the nodes of a cluster. `migration/` moves a running job, and `jobs/`
has the handle of a job. All work on a tree's processes is in coordinator/node/.
"""
