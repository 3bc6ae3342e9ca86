"""Takes and restores of a whole job, as the coordinator runs them.

Start with `take.py` and `restore.py`. `phase_driver.py` runs their phases, and an `Executor` hides whether
the job is on this machine or on the nodes of a cluster. All work on a tree's processes is in
coordinator/node/.
"""
