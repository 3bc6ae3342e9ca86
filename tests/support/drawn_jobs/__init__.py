"""The property test of P17: seeded jobs with habits about files, interrupted and resumed.

`draw` makes a case, `interpreter` runs its programs, `play` takes it through its events, and `oracle` judges
the files. `without_criu` protects a job with the product's code for files (docs/internals/job-files.md).
"""
