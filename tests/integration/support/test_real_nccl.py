"""A run without the real NCCL says so, and why."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support import real_nccl


@pytest.fixture(autouse=True)
def _empty_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(real_nccl.platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(real_nccl, "_FOLDER", tmp_path)
    monkeypatch.setattr(real_nccl, "_UNPACKED", tmp_path / "unpacked")
    monkeypatch.setattr(real_nccl, "_WHY_NOT", tmp_path / "why-not")


def test_a_release_with_unknown_layouts_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(real_nccl, "Apt", lambda *_: lambda *_: "Package: libnccl-dev\nVersion: 2.29.70-1\n")
    real_nccl.download()
    assert not real_nccl.there()
    assert real_nccl.missing().startswith("NOT TESTED") and "is now 2.29.70-1" in real_nccl.missing()


def test_a_failed_download_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise AssertionError("apt-get update\nE: no such suite\n")

    monkeypatch.setattr(real_nccl, "Apt", fail)
    real_nccl.download()
    assert real_nccl.missing().endswith("the download failed: E: no such suite")
