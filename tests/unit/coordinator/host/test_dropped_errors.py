import logging

import pytest

from cw_snapshot.coordinator.host.dropped_errors import dropping


def test_a_dropped_error_is_logged_with_its_place(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.DEBUG), dropping(KeyError, OSError):
        raise FileNotFoundError("no such record")
    (record,) = caplog.records
    assert (record.name, record.levelno) == (__name__, logging.DEBUG)
    assert "test_a_dropped_error_is_logged_with_its_place, line " in record.getMessage()
    assert record.getMessage().endswith("FileNotFoundError: no such record")


def test_other_errors_pass_and_success_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.DEBUG):
        with dropping(OSError):
            pass
        with pytest.raises(ValueError, match="a defect"), dropping(OSError):
            raise ValueError("a defect")
    assert not caplog.records
