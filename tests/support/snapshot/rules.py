"""What `test_rules.py` shares with other tests."""

from __future__ import annotations

from dataclasses import replace

from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.rules import CurrentFile

READ = FileRecord(1, "/data", flags=0, pos=0, size=100, mode=0o100644, mtime_ns=5, digest="d")
WRITE = replace(READ, flags=1, pos=100)
APPEND = replace(WRITE, flags=0o2001)
MAPPED = replace(READ, mapped=True)
CARRIED = replace(MAPPED, carried="file/0")
SAME = CurrentFile(True, 100, 0o100644, 5, "", True)
TOUCHED = replace(SAME, mtime_ns=6)
GROWN = replace(TOUCHED, size=150)
OVERWRITTEN = replace(TOUCHED, same_prefix=False)
UNKNOWN = replace(TOUCHED, same_prefix=None)
GONE = CurrentFile(exists=False)
RECORDS = (READ, WRITE, APPEND, MAPPED, CARRIED, replace(WRITE, pos=7), replace(WRITE, carried="file/0"))
CHANGES = (GROWN, OVERWRITTEN, UNKNOWN, replace(UNKNOWN, size=0), replace(UNKNOWN, size=150))
