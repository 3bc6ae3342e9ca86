"""Reads, compares and rebuilds what a rank holds: tensors, random generators and Python objects."""
