"""Holds only `reports.py`, the result classes of takes and restores. That module can't be moved or renamed:
reports are pickled with its name, and another release may unpickle them.

Takes and restores are in coordinator/operations/.
"""
