"""The agent's side of cw-task, which stands in front of unchanged Slurm jobs (docs/internals/slurm.md)."""
