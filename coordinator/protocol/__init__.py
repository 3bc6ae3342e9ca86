"""What the coordinator and the nodes agree on. This package reads no job record and touches no process.

Start with `barrier.py`, which lists the phases of a take, a restore and a migration. `messages/` declares
what is sent in each phase and question, and `wire/` sends it over gRPC.
"""
