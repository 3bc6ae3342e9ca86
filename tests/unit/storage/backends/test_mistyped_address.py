"""A bucket's address with a typo must not become a folder on one node's disk."""

import pytest

from cw_snapshot.coordinator.config.settings import repository_address
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.errors import UnsupportedUrlError


@pytest.mark.parametrize("typed", ["gs:/box/x", "az:box", "S3:/box?endpoint=http://localhost", "gs//box"])
def test_it_is_refused_unless_that_folder_exists(typed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UnsupportedUrlError, match=":// for a bucket"):
        open_backend(repository_address(typed), create=True)
    assert not list(tmp_path.iterdir())
    (tmp_path / typed).mkdir(parents=True)
    assert not list(open_backend(typed).list("packs/"))
