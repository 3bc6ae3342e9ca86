"""What a node measures when it is asked: GPU and NIC health, link rates, and how long its ranks wait.

The answers are judged in coordinator/diagnostics/ and by policies.
"""
