"""What `test_gpu_access.py` shares with other tests."""

from __future__ import annotations


def description(uuid: str, minor: int) -> str:
    return f"Model: \t\t H100\nGPU UUID: \t {uuid}\nDevice Minor: \t {minor}\nGPU Excluded:\t No\n"
