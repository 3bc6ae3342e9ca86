"""Unchanged Slurm jobs in the twin test."""
