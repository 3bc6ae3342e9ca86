"""Predicting a take's pause (start at predict.py), and shortening it with huge pages. Nothing here stops a
job.
"""
