"""What `test_migrate.py` shares with other tests."""

from __future__ import annotations

from tests.support.engine import losses

RANKS = ("--nproc-per-node", "1")


def assert_no_step_twice(cluster):
    for lines in losses(cluster.out).values():
        assert len(lines) == len(set(lines))
