"""Translates a job's old addresses to its new ones with nftables (docs/internals/routes.md).

`remembered.py` changes the addresses in one tree's own calls, also to those of `first_addresses.py`. For all
processes of a node, `old_addresses.py` does so after a restore, and the `route_*` modules after a
migration; start at `route_records.py`. `real_addresses.py` finds where a translated connection's packets
really go, and writes that address into criu's images.
"""
