"""One command, one file. Imports the rooms below; only the API imports it.

Internal: the public API is what `cw_snapshot` itself exports.
"""
