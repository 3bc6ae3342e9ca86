"""Findings about a job, its snapshot or this machine.

Read-only: never stops or changes a job.
"""
