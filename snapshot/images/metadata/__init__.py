"""The metadata that a snapshot stores about a tree.

describe.py writes it and schema.py validates it. The other modules compare it with this machine and with the
rights of the job's owner.
"""
