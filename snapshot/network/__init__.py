"""A tree's network sockets: their peers, their new addresses, and the lock that drops their packets
meanwhile.

Start at `addresses.py` and `lock.py` for a restore, and at `routes.py` for a migration. `translation/` has
the nftables rules and records behind both, and `nccl/` commands our libraries in the job's processes.
"""
