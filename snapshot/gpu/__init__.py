"""GPU drivers behind one interface (start at backend.py), and the inventory of this machine's GPUs.

Nothing here knows criu or the phases of a take.
"""
