"""GPU drivers behind one interface (start at backend.py), and the inventory of this machine's GPUs.

`nccl/` sends commands to our NCCL libraries in the job's processes. Nothing here knows criu or the phases of
a take.
"""
