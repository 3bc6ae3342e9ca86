"""The policy runner's part in protecting unchanged Slurm jobs (docs/internals/slurm.md)."""
