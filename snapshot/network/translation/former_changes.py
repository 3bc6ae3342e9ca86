"""Lets a migration send only the changes to a job's former addresses, which grow with its nodes. No I/O.

That table maps each address that the job had before a restore to the address to which it is redirected now.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from hashlib import sha256


def digest_of(former: Mapping[str, str]) -> str:
    """Return the digest by which a node checks that it has the same table as the coordinator."""
    return sha256(json.dumps(sorted(former.items())).encode()).hexdigest()


def between(before: Mapping[str, str], after: Mapping[str, str]) -> dict[str, str | None]:
    """Return the entries that differ, with None for an address that is no longer redirected."""
    return {old: after.get(old) for old in {**before, **after} if before.get(old) != after.get(old)}


def applied(before: Mapping[str, str], changes: Mapping[str, str | None]) -> dict[str, str]:
    """Return the table after these changes."""
    return {old: new for old, new in {**before, **changes}.items() if new is not None}
