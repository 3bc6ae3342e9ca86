"""Prompting for passphrases on a terminal."""

from __future__ import annotations

import sys
from getpass import getpass
from typing import TYPE_CHECKING

from cw_snapshot.errors import UsageError

if TYPE_CHECKING:
    from cw_snapshot.storage.encryption.keys import Passphrase

_ORIGIN = "the terminal"


def can_ask() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def ask_passphrase(store: str) -> Passphrase:
    """Prompt for the passphrase of a repository."""
    return _passphrase(getpass(f"Passphrase of {store}: "))


def ask_new_passphrase(options: str) -> Passphrase:
    """Prompt twice for a new passphrase.

    :param options: the options that name a file instead, for the error message.
    :raises UsageError: there is no terminal, or the two entries differ.
    """
    if not can_ask():
        raise UsageError(what=f"the new key needs {options}: there is no terminal to prompt for a passphrase")
    passphrase = _passphrase(getpass("New passphrase: "))
    if _passphrase(getpass("Once more: ")) != passphrase:
        raise UsageError(what="the two passphrases differ; nothing was changed")
    return passphrase


def _passphrase(text: str) -> Passphrase:
    from cw_snapshot.storage.encryption.keys import Passphrase

    if not text:
        raise UsageError(what="an empty passphrase protects nothing; type one")
    return Passphrase(text.encode(errors="surrogateescape"), _ORIGIN)
