"""Checks at a job's start for what will refuse its takes or restores, or slow it down. Start at
`start_checks.py`.

Wherever a take has a check, these modules call it, so that the two can't disagree.
"""
