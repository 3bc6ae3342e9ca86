"""Predicting a take's pause, and shortening it with huge pages.

Never stops a job.
"""
