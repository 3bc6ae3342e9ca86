"""Tests of libcwverbs.so. Their programs need rdma-core's headers (libibverbs-dev)."""

from __future__ import annotations

from pathlib import Path

from tests.support.build import WARNINGS, compile_c

HERE = Path(__file__).parent


def build_job(folder: Path) -> Path:
    return compile_c([HERE / "job.c"], folder / "job", *WARNINGS, "-rdynamic", "-pthread", "-ldl")
