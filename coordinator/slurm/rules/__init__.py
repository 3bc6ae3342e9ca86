"""What nodes and the policy runner both do with a Slurm job: follow its attempts, ask for its saves, requeue
and steer it, and tell whether it is protected.
"""
