"""Checks of a running job before its pause. Start at `job_checks.py`, which calls most of the others.

`shadow_budget.py` also decides, in the pause, when the job may resume.
"""
