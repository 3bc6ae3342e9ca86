"""Configuring the kernel's packet filter in our network namespace."""

from __future__ import annotations

import subprocess


class NftError(Exception):
    """nft's error message, or why it could not be started."""


def apply(commands: str) -> None:
    """Apply nft(8) commands atomically.

    :raises NftError: nothing changed.
    """
    try:
        done = subprocess.run(["nft", "-f", "-"], input=commands, capture_output=True, text=True, check=False)
    except OSError as error:
        raise NftError(error.strerror) from error
    if done.returncode:
        raise NftError(done.stderr.strip())
