"""Read-only views of snapshots and records. Nothing here touches a job.

`overview` and `risk` feed the status page, `diff` compares snapshots, `export` writes images for plain criu,
and `report_bundle` builds bug reports.
"""
