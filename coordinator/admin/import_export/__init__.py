"""`cluster import` and `cluster export`: moving records between a state directory and the cluster's store.

Start with `transfer.py`. `choice.py` decides which of two records of a job is right.
"""
