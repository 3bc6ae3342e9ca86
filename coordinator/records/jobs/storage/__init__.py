"""How the records of jobs on several nodes are kept: in the state directory, or in a store that machines
share.

Start with `documents`. Commands use `ClusterJobStore` in coordinator/records/jobs/cluster.py. See
docs/internals/cluster-store.md.
"""
