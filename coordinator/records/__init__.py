"""The records of jobs and operations in the state directory. No code here performs a take or a restore, or
contacts another node.

`jobs` has the job records, `operations` records takes, restores and migrations, `index` lists the jobs that
may be running, and `audit` writes the audit trail.
"""
