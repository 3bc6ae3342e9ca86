"""Shadows: the copy-on-write forks from which a take reads memory while the job runs on.

Start at shadow_pages.py. criu_cow_c makes the shadows; journal.py is the interface to it.
"""
