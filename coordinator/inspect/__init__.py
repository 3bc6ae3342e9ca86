"""Reading snapshots and records: views, diffs, exports and bug reports.

Never touches a job.
"""
