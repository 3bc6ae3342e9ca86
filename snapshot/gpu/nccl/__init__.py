"""Commands our NCCL libraries in a job's processes, through their control sockets.

`control.py` is for libcwnccl.so, and `plugin_control.py` for the net plugin. `bootstrap_paths.py` tests the
NICs over which ranks meet.
"""
