"""Stores what a wrapped pod's job has written into volumes that its next pod may not find, and restores it
(docs/internals/pod-volumes.md).

Unlike an area (`areas.py`), such a volume has other people's files too. So all is read and written with the
job's credentials, and nothing is deleted. Start at `rules.py`.
"""
