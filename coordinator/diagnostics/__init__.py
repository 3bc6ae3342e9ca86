"""Checks that look for trouble in a cluster and change nothing: firewalls, clocks, certificates, settings.

Start with `cluster_checks.py`. `links/` finds slow ranks and bad links between nodes, and `fabric/` the
faulty link between two switches.
"""
