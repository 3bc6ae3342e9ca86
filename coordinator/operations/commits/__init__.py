"""What a take reads from the job's previous commit, and how it builds and writes the new one."""
