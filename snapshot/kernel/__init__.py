"""Wrappers of Linux interfaces: /proc, page maps, cgroups and process trees. Start at procfs.py and tree.py.

access/ has permissions and safe paths, net/ the network interfaces. Nothing here knows criu or snapshots.
"""
