"""Findings about a job, its snapshot or this machine.

Only looks: never stops or changes a job.
"""
