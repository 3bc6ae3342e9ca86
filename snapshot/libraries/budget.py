"""The default of the setting `library_copies`. Every command imports it, so it imports nothing."""

BUDGET = 512 << 20
"""The default limit, in bytes, on the copies of mapped libraries that a snapshot stores for one tree. A
locale-archive alone may have 220 MiB.
"""
