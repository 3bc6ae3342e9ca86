"""Many small Slurm jobs. `python -m benchmarks.fleet` measures them, and `.month` simulates a month."""
