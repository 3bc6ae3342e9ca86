"""Keeping a job going when a node dies or has to be left."""
