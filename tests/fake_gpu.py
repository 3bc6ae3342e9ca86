"""The name of `tests.support.fake_gpu` in 56b7c01c, for scripts that reproduce faults of that release."""

from tests.support.fake_gpu import *  # noqa: F403
