"""Slurm as the source of node states and spares.

Start with `scheduler.py`. `client.py` runs Slurm's commands, and `output.py` parses what they print.
"""
