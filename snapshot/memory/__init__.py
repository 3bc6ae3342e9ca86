"""Private pages: shadows, reading them, sharing between forks, and pouring them back.

Knows nothing of files, sockets or the store.
"""
