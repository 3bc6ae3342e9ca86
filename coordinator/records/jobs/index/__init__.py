"""The index of the jobs that may be running, so that listing them never reads the records of ended jobs.

Start with `entries`. See docs/internals/job-records.md#a-nodes-index-of-running-jobs.
"""
