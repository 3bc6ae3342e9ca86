"""Finding criu, talking to it, and reading its images.

Knows nothing of the phases of a take or restore.
"""
