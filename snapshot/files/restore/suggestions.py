"""Extends a restore's refusal of a changed file with the values of `--files` that would let the restore
succeed, and with what each would do. No I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from cw_snapshot.snapshot.files.kinds import FileKind
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision, FilePolicy
from cw_snapshot.snapshot.reasons import with_advice

_OPTIONS = {
    FilePolicy.REWIND: "`--files rewind`",
    FilePolicy.KEEP: "`--files keep`",
    FilePolicy.REDIRECT: "as root, `restore --files redirect DIR`",
}
_EFFECTS = {
    FileAction.REWIND: "cuts the file back and keeps the tail",
    FileAction.REWRITE: "puts the snapshot's copy back and keeps the changed file",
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
    redirect_can_help = set(kinds).isdisjoint(_USED_BY_NAME)
    # The indexes of the files that each value accepts.
    accepted_by: dict[FilePolicy, set[int]] = {}
    for choice, outcome in outcomes.items():
        if choice is not FilePolicy.REDIRECT or redirect_can_help:
            accepted_by[choice] = {
                index for index, decision in enumerate(outcome) if decision.act is not FileAction.REFUSE
            }
    accepted_by_any = set[int]().union(*accepted_by.values())
    suggested = [choice for choice in _OPTIONS if accepted_by.get(choice) == accepted_by_any]

    decisions = list(outcomes[policy])
    for index in accepted_by_any:
        decision = decisions[index]
        if decision.act is FileAction.REFUSE:
            options = [
                f"{_OPTIONS[choice]} {_effect(outcomes[choice][index], kinds[index])}" for choice in suggested
            ]
            decisions[index] = replace(decision, why=with_advice(decision.why, *options))
    return decisions


def _effect(decision: FileDecision, kind: FileKind) -> str:
    if decision.act is not FileAction.KEEP:
        return _EFFECTS.get(decision.act, "accepts it")
    if decision.creates:
        return _EFFECTS[FileAction.CREATE_EMPTY]
    return _EFFECTS_OF_KEEP.get(kind, _EFFECTS[FileAction.KEEP])
