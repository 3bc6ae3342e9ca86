"""The parts of `ClusterExecutor`, which runs takes and restores on the nodes of a cluster."""
