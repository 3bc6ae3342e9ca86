"""The default of the setting `library_copies`. Every command imports it, so it imports nothing."""

BUDGET = 512 << 20
"""Bytes of one tree's copies, unless the user says otherwise. A locale-archive may have 220 MiB."""
