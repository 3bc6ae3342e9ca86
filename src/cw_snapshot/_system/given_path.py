"""Paths as people write them into options, variables and files."""

from __future__ import annotations

from pathlib import Path


def given_path(text: str | Path) -> Path:
    """Parse a user-supplied path. A :class:`Path` is returned unchanged.

    A leading `~` or `~USER` means a home folder. A shell expands neither in `--repo=~/x` or in a file. Taken
    literally, `~/x` would depend on the working directory.

    :raises ValueError: there is no such user.
    """
    if isinstance(text, Path) or not text.startswith("~"):
        return Path(text)
    try:
        return Path(text).expanduser()
    except RuntimeError as error:
        user = text[1:].partition("/")[0]
        why = f"there is no user {user!r}" if user else "this user has no home folder"
        raise ValueError(f"{text!r}: {why}; a file that is called so is ./{text}") from error
