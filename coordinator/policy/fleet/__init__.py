"""What the protection of unchanged jobs has in common under Slurm and Kubernetes."""
