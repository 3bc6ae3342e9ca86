"""Extends a restore's refusal of a changed file with the values of `--files` that would let the restore
succeed, and with what each would do. No I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from cw_snapshot.snapshot.files.kinds import FileKind
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision, FilePolicy

_OPTIONS = {
    FilePolicy.REWIND: "`--files rewind`",
    FilePolicy.KEEP: "`--files keep`",
    FilePolicy.REDIRECT: "as root, `restore --files redirect DIR`",
}
_EFFECTS = {
    FileAction.REWIND: "cuts the file back and saves the tail beside it",
    FileAction.REWRITE: "puts the snapshot's copy back and saves the changed file beside it",
    FileAction.CREATE: "recreates it",
    FileAction.CREATE_EMPTY: "begins it empty",
    FileAction.REDIRECT: "gives the job a copy as of the snapshot",
    FileAction.KEEP: "leaves the file as it is, though it no longer fits the job's memory",
}
_EFFECTS_OF_KEEP = {
    FileKind.LOG: "continues this log at its end",
    FileKind.IDLE_SQLITE: "continues on the changed database, and the job repeats its later transactions",
}
_USED_BY_NAME = (
    FileKind.TEMPORARY,
    FileKind.IN_TEMPORARY_FOLDER,
    FileKind.STAGED_OBJECT,
    FileKind.DATABASE,
    FileKind.IDLE_SQLITE,
)
"""The kinds of file that `--files redirect` can't help: the job renames such a file or opens others beside
it, so a copy elsewhere is of no use.
"""


def with_suggestions(
    policy: FilePolicy, outcomes: Mapping[FilePolicy, Sequence[FileDecision]], kinds: Sequence[FileKind]
) -> list[FileDecision]:
    """Return a restore's decisions about the job's files under `policy`, the user's value of `--files`. Each
    refusal also names the other values that would work.

    `--files` applies to all files at once. So a value is not suggested if it would refuse a file that some
    other value accepts.

    :param outcomes: for each value of `--files`, the decision about each file, in the order of `kinds`.
    """
    usable = [p for p in outcomes if p is not FilePolicy.REDIRECT or set(kinds).isdisjoint(_USED_BY_NAME)]
    accepted = {p: {at for at, d in enumerate(outcomes[p]) if d.act is not FileAction.REFUSE} for p in usable}
    wanted = set[int]().union(*accepted.values())
    working = [p for p in _OPTIONS if accepted.get(p) == wanted]
    decisions = list(outcomes[policy])
    for at in (at for at in wanted if decisions[at].act is FileAction.REFUSE):
        options = [f"{_OPTIONS[p]} {_effect(outcomes[p][at], kinds[at])}" for p in working]
        decisions[at] = replace(decisions[at], why="; ".join([decisions[at].why, *options]))
    return decisions


def _effect(decision: FileDecision, kind: FileKind) -> str:
    if decision.act is not FileAction.KEEP:
        return _EFFECTS.get(decision.act, "accepts it")
    return (
        _EFFECTS[FileAction.CREATE_EMPTY]
        if decision.creates
        else _EFFECTS_OF_KEEP.get(kind, _EFFECTS[FileAction.KEEP])
    )
