"""The processes that store and restore large ranks."""
