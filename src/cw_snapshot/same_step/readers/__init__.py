"""What takes tainted values out of the glue: collectives, NumPy and lists, and files."""
