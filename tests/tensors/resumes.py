"""Killing a training that runs in forks, and reading what its resume logs."""

import contextlib
import logging
import os
import signal
import tempfile

import pytest

from cw_snapshot.torch._saves import saves


def die():
    """Kill this process once its last save is durable."""
    saves().wait()
    os.kill(os.getpid(), signal.SIGKILL)


def killed():
    """Expect that all processes of `in_forks` or `on_ranks` die."""
    return pytest.raises(AssertionError, match=r"^\[9(, 9)*\]$")


@contextlib.contextmanager
def logged(level=logging.WARNING):
    """Yield a list that afterwards has the lines that we have logged, in this process and in its forks."""
    lines = []
    logger = logging.getLogger("cw_snapshot")
    logging.disable(logging.NOTSET)
    with tempfile.TemporaryFile("a+") as file:
        handler = logging.StreamHandler(file)
        logger.setLevel(level)
        logger.addHandler(handler)
        try:
            yield lines
        finally:
            logger.removeHandler(handler)
            file.seek(0)
            lines += file.read().splitlines()
