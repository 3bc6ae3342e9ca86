"""Limits a restore to the files that the job's owner could open, create and change now.

Start at `owner.py`. `opened_files.py` verifies what criu has opened.
"""
