"""Findings at a job's start: what will refuse its takes or restores, or slow it down
(docs/guides/snapshots.md).

Wherever a take has a rule, these modules call it, so that the two can't disagree.
"""
