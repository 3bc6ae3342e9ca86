"""What an address's scheme says about a repository. Quick commands import this, and no backend."""

from __future__ import annotations

import os
import re

SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://", re.ASCII)
STORE_VARIABLES = ("AWS_", "AZURE_", "GOOGLE_")
"""How the environment variables begin in which the stores' libraries find credentials."""


def scheme_of(url: str | None) -> str:
    """Return an address's scheme in lower case, or "" for a path."""
    scheme = SCHEME.match(url or "")
    return scheme[1].lower() if scheme else ""


def is_mistyped_bucket(text: str) -> bool:
    """Return whether a repository's address is like `gs:/bucket`, and no such folder exists."""
    begins_like_bucket = text.lower().startswith(("s3:", "gs:", "az:", "s3//", "gs//", "az//"))
    is_url = text[2:5] == "://"
    if not begins_like_bucket or is_url:
        return False
    return not os.path.isdir(text)  # noqa: PTH112  # this never raises
