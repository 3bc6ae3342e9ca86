"""`policy explain`: the next runs of each job, and what its snapshots cost. Start with `explanation`."""
