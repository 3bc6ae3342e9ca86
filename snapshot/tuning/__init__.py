"""What a job has tuned and criu drops: CPU affinity, NUMA policies, I/O priority, timer slack, coredump
filter and some TCP options (docs/internals/tuning.md)."""
