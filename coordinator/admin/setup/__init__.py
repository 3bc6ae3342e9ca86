"""Setting up a real cluster: `cluster init`, `issue`, `write` and `rotate`.

Start with `folder.py`, which keeps the authority and what it has issued. `hosts.py` turns what was typed, or
Slurm's nodes, into addresses.
"""
