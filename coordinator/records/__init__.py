"""The records of jobs and operations in the state directory. Nothing here takes, restores or asks another
node.

`jobs` has the job records, `operations` records takes, restores and migrations, `index` lists the jobs that
may run, and `audit` writes the audit trail.
"""
