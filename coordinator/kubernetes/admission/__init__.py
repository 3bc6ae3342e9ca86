"""Pods whose owners know nothing of us: how they are wrapped, and which run they belong to."""
