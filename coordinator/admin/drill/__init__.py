"""Drills: trial restores of a snapshot in isolation, which never touch the running job or its files.

Start with `run`.
"""
