"""A tree's files, folders and special descriptors: what a take records and a restore puts back.

Knows nothing of the store or of phases.
"""
