"""The log that `run` gives a job, which cw-init copies from a pipe (docs/guides/snapshots.md)."""
