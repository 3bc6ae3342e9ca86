"""Trial restores in isolation.

Never touches the running job or its files.
"""
