"""What `test_rdma_names.py` shares with other tests."""

from __future__ import annotations

FILE = "/dev/infiniband/uverbs3"
