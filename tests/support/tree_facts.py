"""What a snapshot says about its tree, for tests that take none."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.images.metadata.schema import SCHEMA


def tree_facts(**others: Any) -> dict[str, Any]:
    """The metadata of a manifest, with `others` in place of these."""
    return {
        "schema": SCHEMA,
        "platform": {
            "node": "n1",
            "kernel": "6.18",
            "machine": "x86_64",
            "instructions": ["avx2"],
            "criu": "4.1.1",
        },
        "root": 1,
        "shell_job": False,
        "stopped_before": [2],
        "processes": [
            {"pid": 1, "cmdline": ["train"], "environment": [], "uid": 0, "zombie": False},
            {"pid": 3},
        ],
        "files": [asdict(FileRecord(1, "/data", 0, 0, 10, 0o100644))],
        "directories": ["/"],
        "sockets": [{"kind": "tcp", "state": "listening", "local": "127.0.0.1:80", "remote": ""}],
        "stdio": {"0": "/dev/null"},
    } | others
