"""Handles the TCP connections that criu leaves out or can't keep (docs/internals/tcp.md).

Start at `drain.py` for a take, and at `resets.py` for a restore.
"""
