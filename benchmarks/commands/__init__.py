"""The commands that only read, each on a small and a large input. `__main__.py` has the method."""
