"""Holds only `reports.py`, whose module name is fixed: pickled reports cross releases under it.

Takes and restores are in coordinator/operations/.
"""
