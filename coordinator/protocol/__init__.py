"""What the lead and the nodes agree on: the barrier, epochs, deadlines and the wire.

Knows no job record and touches no process.
"""
