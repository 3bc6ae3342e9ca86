"""Checks at a job's start for anything that would get its takes or restores refused, or slow it down. Start
at `start_checks.py`.

Where a take checks the same thing, these modules call the take's check, so that the two can't disagree.
"""
