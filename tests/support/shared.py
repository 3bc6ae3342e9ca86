"""Costly fixtures that the workers of one run make once, not once each."""

from __future__ import annotations

import fcntl
import os
import pickle
from collections.abc import Callable
from functools import wraps

import pytest


def shared(make: Callable) -> Callable:
    """Below `pytest.fixture(scope="session")`, for a fixture that takes `tmp_path_factory` and whose result
    no test changes."""

    @wraps(make)
    def once(tmp_path_factory: pytest.TempPathFactory, **more):
        base = tmp_path_factory.getbasetemp()
        run = base.parent if "PYTEST_XDIST_WORKER" in os.environ else base
        variant = getattr(more.get("request"), "param", "")
        with (run / f"{make.__module__}.{make.__name__}.{variant}").open("a+b") as kept:
            fcntl.flock(kept, fcntl.LOCK_EX)
            if not os.fstat(kept.fileno()).st_size:
                pickle.dump(make(tmp_path_factory=tmp_path_factory, **more), kept)
            kept.seek(0)
            return pickle.load(kept)  # noqa: S301

    return once
