"""A rank's side of the mirror, which keeps state without a replica on a second node."""
