"""The parts of a tree's restore that `restore.py` drives: its data, its addresses, and its later files."""
