"""Finding criu (binary.py), driving it over RPC (session.py), and reading its image files (images.py).

Nothing here knows the phases of a take or restore.
"""
