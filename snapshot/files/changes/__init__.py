"""The comparison of a job's folders before a resume, so that memory and files go back together (P17).

A take lists the folders in which the job may write (`take.py`), and stores that *footprint*. A restore lists
them again, and finds what has changed (`comparison.py`). Both leave out what is `harmless.py`. `rule.py`
decides whether the job may resume, from the findings of all its trees (docs/internals/job-files.md).
"""
