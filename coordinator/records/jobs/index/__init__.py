"""The index of the jobs that may be running, so that listing them never reads the records of ended jobs.

Start with `entries`. See docs/internals/job-index.md.
"""
