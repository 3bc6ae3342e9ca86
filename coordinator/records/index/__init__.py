"""The index of running jobs, which keeps ended ones from costing anything (docs/internals/job-index.md)."""
