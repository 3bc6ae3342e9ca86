"""Checks a message that has just arrived against its declared type.

So a wrong message is refused where it enters, with the name of its field, and not with a KeyError halfway
through the work. A message that passes is used as it came, with any fields that its type does not declare.
"""

from __future__ import annotations

from types import UnionType
from typing import Any, Union, get_args, get_origin

import msgspec

from cw_snapshot.errors import CwError, ExitCode


class BadMessageError(CwError):
    """{what} can't be understood: {why}.

    Fix: install the same version of cw-snapshot on all nodes and where the command runs, and restart the
    agents. If they have the same version already, report this as a bug.
    """

    code = "bad-message"
    exit_code = ExitCode.ABORTED


def type_arguments(declared: object) -> tuple[Any, ...]:
    """Return the types in the brackets of a `Topic[...](name)` or a `PhaseKey[...](phase)`."""
    return get_args(vars(declared)["__orig_class__"])


def check(message: object, declared: Any, what: str) -> None:
    """Check parsed JSON against a TypedDict, or against a union of which one member must fit.

    :param what: names the message and its sender, as the subject of a sentence.
    :raises BadMessageError: a required field is missing, or a field has another type.
    """
    # msgspec takes no union of TypedDicts.
    is_union = get_origin(declared) in (Union, UnionType)
    members = get_args(declared) if is_union else (declared,)
    problems = []
    for member in members:
        try:
            msgspec.convert(message, member)
        except msgspec.ValidationError as error:
            problems.append(f"as a {member.__name__}, {error}" if is_union else str(error))
        else:
            return
    raise BadMessageError(what=what, why="; ".join(problems))
