"""The log of a job that `run` has started. The job writes to a pipe, and its cw-init copies that to the log
file.
"""
