"""Automatic snapshots: the policy file, the schedule of each job, and the runner."""
