"""Finding slow ranks, and bad links between nodes.

`stragglers.py` and `bandwidth.py` ask the nodes; `straggler_rules.py` and `faults.py` judge their answers.
"""
