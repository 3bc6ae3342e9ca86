"""What is remembered of jobs and operations: in the state directory, or in the cluster's store. No code here
performs a take or a restore, or contacts an agent.

`jobs/` has the job records, `operations/` records takes, restores and migrations, and `audit.py` writes the
audit trail. `directory.py` reads and writes the state directory, and `store/` the cluster's store.
"""
