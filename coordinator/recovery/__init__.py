"""Keeping a job going when a node dies.

`failure_detector` declares nodes dead, and `recover` then restores the job with spares in their place.
`silence_watch` ends the older copy of a job whose node was counted as dead, and was not. `resume/` restores a
job that its scheduler has started again.
"""
