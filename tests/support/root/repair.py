"""What `test_repair.py` shares with other tests."""

from __future__ import annotations

SPARSE = """import mmap
memory = mmap.mmap(-1, 32 << 30, mmap.MAP_PRIVATE | 0x4000)  # MAP_NORESERVE
memory.madvise(mmap.MADV_NOHUGEPAGE)
for at in range(0, len(memory), 2 << 20): memory[at] = 1
"""
"""One page in each of 16384 page tables: little memory that is slow to fork."""
MID_FORK = ("injection:3", "injection:10", "injection:30")
