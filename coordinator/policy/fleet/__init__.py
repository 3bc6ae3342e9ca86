"""What the protection of unchanged jobs has in common under Slurm and Kubernetes.

An unchanged job knows nothing of cw-snapshot: an administrator has turned protection on for the whole fleet.
"""
