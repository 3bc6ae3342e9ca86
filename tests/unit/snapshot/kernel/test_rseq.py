"""Jobs lose restartable sequences only where criu could not dump them. tests/emulated boots such a kernel."""

from __future__ import annotations

import os

import pytest

from cw_snapshot.snapshot.kernel import rseq


@pytest.mark.parametrize(
    ("release", "given", "expected"),
    [
        ("5.10.0-32-amd64", "", "glibc.pthread.rseq=0"),
        ("5.9.1", "glibc.malloc.check=1", "glibc.malloc.check=1:glibc.pthread.rseq=0"),
        ("5.12", "glibc.pthread.rseq=1", None),
        ("5.13.0", "", None),
        ("6.1.0", "", None),
    ],
)
def test_tunable(monkeypatch: pytest.MonkeyPatch, release: str, given: str, expected: str | None) -> None:
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "node", release, "", "x86_64")))
    assert rseq.job_variables({"GLIBC_TUNABLES": given}).get("GLIBC_TUNABLES") == expected
