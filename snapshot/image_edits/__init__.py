"""Edits of criu's image files, after a dump or before a restore. repairs.py says when each correction of what
criu dumped wrongly is made.
"""
