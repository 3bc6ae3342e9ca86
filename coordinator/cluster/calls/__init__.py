"""Calls to many agents together. Start with `rounds`."""
