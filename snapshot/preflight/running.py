"""Decides which findings of the repeated preflights of a running job its user is shown. Pure.

A take is refused for what it sees in one moment. A message that nobody has asked for must be surer: a finding
is shown once two checks in a row have made it, and withdrawn once two in a row have not.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from cw_snapshot.snapshot.findings import Finding, Severity, merge_similar

NOT_CHECKED = "not-checked"
SHOWN_WARNINGS = frozenset({NOT_CHECKED, "rdma-tcp", "rdma-fallback"})
"""The codes of the warnings that are shown, as all refusals are. They are about the job as it runs. Other
warnings are about the cost of a take, and the take reports them.
"""
MOST_FINDINGS = 8
_LONGEST = 900
"""The most characters in each text of a finding. The job chooses parts of them, such as its files' names."""
_NUMBER = re.compile(r"\d+")


@dataclass(frozen=True, slots=True)
class CheckHistory:
    """What the checks of one tree have found so far."""

    shown: tuple[Finding, ...] = ()
    last: tuple[Finding, ...] = ()
    """The findings of the last check."""

    @property
    def is_settled(self) -> bool:
        """Whether no finding waits for a second check to be shown or withdrawn."""
        return _kinds(self.shown) == _kinds(self.last)


def not_checked(why: str) -> Finding:
    """Return the warning that a check has failed, which must not look like a check that has passed."""
    what = "cw-snapshot could not check whether the job can be taken"
    return Finding(NOT_CHECKED, Severity.WARNING, what, why, "run `cw-snapshot take --plan` on the job")


def after_check(before: CheckHistory, found: Iterable[Finding]) -> CheckHistory:
    """Return a tree's history after one more check.

    A finding keeps the evidence with which it was first shown, so that its readers see no change.
    """
    now = _worth_showing(found)
    failed = any(one.code == NOT_CHECKED for one in now)
    if failed:  # it tells nothing about what is shown
        now += [one for one in before.shown if one.code != NOT_CHECKED]
    recent = _kinds(now) | _kinds(before.last)
    kept = [one for one in before.shown if _kind(one) in recent]
    confirmed = _kinds(before.last) - _kinds(kept)
    shown = [*kept, *(one for one in now if _kind(one) in confirmed)]
    return CheckHistory(tuple(sorted(shown, key=lambda one: -one.severity)), tuple(now))


def _worth_showing(found: Iterable[Finding]) -> list[Finding]:
    wanted = [one for one in found if one.severity is Severity.REFUSAL or _is_shown_warning(one)]
    by_kind = {_kind(one): one for one in map(_shortened, merge_similar(wanted))}
    # In a fixed order, so that two checks of the same job choose the same.
    ordered = sorted(by_kind.values(), key=lambda one: (-one.severity, _kind(one)))
    return ordered[:MOST_FINDINGS]


def _is_shown_warning(finding: Finding) -> bool:
    return finding.severity is Severity.WARNING and finding.code in SHOWN_WARNINGS


def _shortened(finding: Finding) -> Finding:
    return replace(
        finding,
        what=finding.what[:_LONGEST],
        evidence=finding.evidence[:_LONGEST],
        fix=finding.fix[:_LONGEST],
    )


def _kind(finding: Finding) -> tuple[str, str, str]:
    """Return what two checks must agree on. Evidence and numbers, such as pids and sizes, keep changing."""
    return finding.code, _NUMBER.sub("0", finding.what), _NUMBER.sub("0", finding.fix)


def _kinds(findings: Sequence[Finding]) -> set[tuple[str, str, str]]:
    return set(map(_kind, findings))
