"""Checks that look for trouble in a cluster and change nothing: slow ranks, bad links, firewalls, wrong
clocks.

`stragglers.py` and `link_test.py` ask the nodes; `straggler_rules.py` and `link_faults.py` judge their
answers.
"""
