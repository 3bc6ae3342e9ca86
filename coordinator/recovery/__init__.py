"""Keeping a job going when a node dies or must be vacated.

`failure_detector` declares nodes dead, and `recover` then restores the job with spares in their place.
`evacuate` migrates or restarts a job away from nodes that are still alive.
`silence_watch` ends the older copy of a job whose node was counted as dead, and was not.
"""
