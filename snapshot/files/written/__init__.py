"""The large files that a job writes: which a take copies, and when their times prove their content."""
