"""Protects Slurm jobs that know nothing of cw-snapshot (docs/internals/slurm.md).

`node` is the agent's part, and `runner` the leading policy runner's. Both follow `rules`.
"""
