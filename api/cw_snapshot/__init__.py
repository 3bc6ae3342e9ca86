"""Transparent snapshots of running training jobs."""
