"""What `test_traffic.py` shares with other tests."""

from __future__ import annotations

from pathlib import Path

HERE = Path(__file__).parents[2] / "nccl_net_c"
SOURCES = HERE.parents[1] / "native/nccl_net"
MEMORY = ("-O0", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")
RACES = ("-O1", "-fsanitize=thread")
