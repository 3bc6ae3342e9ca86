"""The coordinator's part in what a restore does about a job's files (docs/internals/job-files.md)."""
