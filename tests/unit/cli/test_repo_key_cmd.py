"""An encrypted repository on the command line: who can open it, and where secrets don't go."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.cli.base import passphrases
from cw_snapshot.coordinator.node.jobs.start import caller_environment
from cw_snapshot.storage.encryption import keys
from tests.support.cli.fixtures import Run

PLANTED = "Hunter2-Hunter2"


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    quick = keys.Argon2Cost(memory_kib=8, passes=1, lanes=1)
    monkeypatch.setattr(keys, "Argon2Cost", lambda: quick)


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    path = tmp_path / "key"
    path.write_bytes(os.urandom(32))
    return path


def typed(monkeypatch: pytest.MonkeyPatch, *words: str) -> None:
    """Somebody sits at the terminal."""
    answers: Iterator[str] = iter(words)
    monkeypatch.setattr(passphrases, "can_ask", lambda: True)
    monkeypatch.setattr(passphrases, "getpass", lambda prompt: next(answers))


def test_rotation(run: Run, key_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CW_SNAPSHOT_PASSPHRASE", PLANTED)
    assert run("repo", "init", "--encrypt", "--json").json["encrypted"] is True
    added = run("repo", "key", "add", "--new-key-file", str(key_file), "--label", "backup", "--json").json[
        "id"
    ]
    listed = run("repo", "key", "list", "--json").json["keys"]
    assert {(key["kind"], key["label"]) for key in listed} == {("passphrase", ""), ("key file", "backup")}
    (old,) = (key["id"] for key in listed if key["id"] != added)
    refused = run("repo", "key", "remove", old)
    assert (refused.code, old in refused.err) == (3, True), "it is the one that opened the repository"

    monkeypatch.delenv("CW_SNAPSHOT_PASSPHRASE")
    assert run("repo", "key", "remove", old, "--key-file", str(key_file)).code == 0
    assert run("repo", "key", "remove", old, "--key-file", str(key_file)).code == 6
    monkeypatch.setenv("CW_SNAPSHOT_PASSPHRASE", PLANTED)
    wrong = run("list")
    assert (wrong.code, "passphrase of CW_SNAPSHOT_PASSPHRASE" in wrong.err) == (7, True)
    assert PLANTED not in wrong.err
    monkeypatch.setenv("CW_SNAPSHOT_KEY_FILE", str(key_file))
    assert run("list").code == 0


def test_without_a_key(run: Run, key_file: Path) -> None:
    missing = run("repo", "init", "--encrypt")
    assert (missing.code, "no terminal to prompt" in missing.err) == (2, True)
    assert run("repo", "init", "--encrypt", "--key-file", str(key_file)).code == 0
    done = run("list", "--json")
    assert (done.code, done.json["code"]) == (7, "key-needed")


def test_it_is_asked_for(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    typed(monkeypatch, "one", "two")
    assert "differ" in run("repo", "init", "--encrypt").err
    typed(monkeypatch, "one", "one")
    assert run("repo", "init", "--encrypt").code == 0
    typed(monkeypatch, "one")
    assert run("list").code == 0
    typed(monkeypatch, "two")
    assert run("list").code == 7
    typed(monkeypatch, "one", "new", "new", "new")
    assert run("repo", "key", "add").code == 0
    assert run("list").code == 0


def test_a_key_for_a_repository_that_is_not_encrypted(run: Run, key_file: Path) -> None:
    asked = run("repo", "init", "--key-file", str(key_file))
    assert (asked.code, "--encrypt" in asked.err) == (2, True)
    run("repo", "init")
    assert run("list", "--key-file", str(key_file)).code == 7
    assert run("list", "--key-file", "").code == 0
    assert run("repo", "key", "list").code == 2


@pytest.mark.parametrize("content", [None, b"", b"\n", b"k" * 31])
def test_files_that_are_no_keys(run: Run, tmp_path: Path, content: bytes | None) -> None:
    path = tmp_path / "file"
    if content is not None:
        path.write_bytes(content)
    done = run("repo", "init", "--encrypt", "--key-file", str(path))
    assert (done.code, str(path) in done.err) == (2, True)


def test_a_key_is_added_once(run: Run, key_file: Path) -> None:
    """An interrupted command is repeated; the key would be open after one of two was removed."""
    run("repo", "init", "--encrypt", "--key-file", str(key_file))
    new = key_file.with_name("new")
    new.write_bytes(os.urandom(32))
    add = ("repo", "key", "add", "--key-file", str(key_file), "--new-key-file", str(new), "--json")
    assert run(*add).json["id"] == run(*add).json["id"]
    assert len(run("repo", "key", "list", "--key-file", str(new), "--json").json["keys"]) == 2


def test_a_line_end_is_no_part_of_a_passphrase(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, content in (("with", "secret\n"), ("without", "secret")):
        (tmp_path / name).write_text(content)
    assert run("repo", "init", "--encrypt", "--passphrase-file", str(tmp_path / "with")).code == 0
    assert run("list", "--passphrase-file", str(tmp_path / "without")).code == 0
    monkeypatch.setenv("CW_SNAPSHOT_PASSPHRASE", "secret\n")
    assert run("list").code == 0


def test_jobs_do_not_see_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CW_SNAPSHOT_PASSPHRASE", PLANTED)
    assert PLANTED not in "".join(caller_environment().values())
