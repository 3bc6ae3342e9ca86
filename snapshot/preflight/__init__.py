"""Checks of a job, its snapshot and this machine. Each result is a `Finding`; no check stops or changes a
job.

`start/` checks a job when it starts, `job/` and `gpu/` before a take, and `restorability.py` during it.
`machine/` has the checks of `doctor`, and `prediction/` predicts a take's pause. Start at
`job/job_checks.py`.
"""
