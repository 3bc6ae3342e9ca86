"""Shadows: the copy-on-write forks from which a take reads memory while the job runs on.

Start at shadow_pages.py. native/criu_cow makes the shadows; journal.py is the interface to it.
"""
