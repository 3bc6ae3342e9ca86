"""The policy file: its `model`, its `parser`, and the `rules` that follow from it for each job."""
