"""What a command reports after its guard has taken over."""

from unittest import mock

import pytest

from cw_snapshot.snapshot.process.guard import Guard, GuardTookOverError, JobHarmedError


@pytest.mark.parametrize(("status", "error"), [(0, GuardTookOverError), (1, JobHarmedError)])
def test_the_status_decides_even_without_a_log(tmp_path, status, error):
    guard = mock.Mock(_log=tmp_path / "missing", _process=mock.Mock(returncode=status))
    with pytest.raises(error):
        Guard.raise_if_took_over(guard)
