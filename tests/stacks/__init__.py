"""Trainings as people start them, on the stand-ins for GPUs."""

import pytest

pytest.register_assert_rewrite("tests.stacks.training")
