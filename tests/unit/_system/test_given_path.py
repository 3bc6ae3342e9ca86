"""`~` as people write it where no shell expands it."""

from __future__ import annotations

import pwd
from pathlib import Path

import pytest

from cw_snapshot._system.given_path import given_path

ROOT = pwd.getpwnam("root").pw_dir


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("~", "/home/me"),
        ("~/a/b", "/home/me/a/b"),
        ("~root/a", f"{ROOT}/a"),
        ("./~/a", "~/a"),
        ("a/~", "a/~"),
        ("/~", "/~"),
        ("a", "a"),
    ],
)
def test_home_folders(text: str, path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    assert given_path(text) == Path(path)
    assert given_path(given_path(text)) == Path(path)


def test_nobodys_home() -> None:
    with pytest.raises(
        ValueError, match=r"no user 'nobody-such'; a file that is called so is \./~nobody-such/x"
    ):
        given_path("~nobody-such/x")
