"""GPU drivers behind one interface, and this machine's GPUs.

Knows nothing of criu or of phases.
"""
