"""What is recorded of unchanged Slurm jobs: in the cluster's store, and in each task's wrapper."""
