"""`resume-or-run`: restore a job or start it, and take it when a preemption notice arrives.

Start with `attempts`, which chooses the snapshot. `preemption` waits for the notice.
"""
