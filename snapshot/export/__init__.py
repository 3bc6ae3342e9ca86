"""Folders of images that plain criu restores.

Knows nothing of the store, and starts no process.
"""
