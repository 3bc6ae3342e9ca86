"""Follows by which address a job has first known each of its trees (docs/internals/routes.md). No I/O.

The table of *first addresses* leads from a present address to the one that its tree had at the job's start.
The former addresses can't tell that: after two moves several lead to one tree, and they leave out an address
that another tree has now.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping


def after_moves(first: Mapping[str, str], moves: Iterable[Mapping[str, str]]) -> dict[str, str]:
    """Return the first address of each address that these trees move to.

    :param first: the table before the moves. An address that it lacks is a first one.
    :param moves: for each tree, the new address for each of its old ones. Of trees that come together on one
        node, the first names its addresses.
    """
    after: dict[str, str] = {}
    for own in moves:
        for old, new in own.items():
            after.setdefault(new, first.get(old, old))
    return after


def differing(first: Mapping[str, str]) -> dict[str, str]:
    """Return a table without the addresses that are first ones."""
    return {present: address for present, address in first.items() if present != address}
