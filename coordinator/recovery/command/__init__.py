"""The steps of `cw-snapshot recover`: `party` has those for every job, and the others those for one kind."""
