"""Takes of CPU and GPU jobs in which some nodes are late, or fail an upload."""
