"""The lifecycle of an unchanged job, as one pure state machine for Slurm and Kubernetes.

An unchanged job knows nothing of cw-snapshot: an administrator has turned protection on for the whole fleet.
A scheduler supplies only facts, such as a notice's deadline, and the requeue (docs/internals/lifecycle.md).

Invariant (P15): no decision leaves a job worse off than its twin, the same job without cw-snapshot.
"""
