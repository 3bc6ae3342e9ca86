"""Translates a job's old addresses to its new ones with nftables (docs/internals/routes.md).

`old_addresses.py` does so after a restore, and the `route_*` modules after a migration; start at
`route_records.py`. `real_addresses.py` looks through the translation, so that images get the real addresses.
"""
