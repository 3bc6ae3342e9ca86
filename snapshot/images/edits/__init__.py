"""Edits of criu's image files, after a dump or before a restore. Start at repairs.py: it lists our
corrections of state that criu dumps wrongly, and runs each at the right point of a take or a restore.
"""
