"""Restoring memory without a second copy: pages are written ("staged") into the restoring criu before it
forks the job's processes, which inherit them and move them into place with mremap(2).

Start at page_staging.py. docs/internals/remapping.md explains the method.
"""
