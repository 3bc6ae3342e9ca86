"""Decides which findings of the repeated preflights of a running job its user is shown. Pure.

A take is refused for what it sees in one moment. A message that nobody has asked for must be surer: a finding
is shown once two checks in a row have made it, and withdrawn once two in a row have not.
"""

from __future__ import annotations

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


def after_check(before: CheckHistory, findings: Iterable[Finding]) -> CheckHistory:
    """Return a tree's history after one more check.

    A finding keeps the evidence with which it was first shown, so that its readers see no change.
    """
    current = _worth_showing(findings)
    # A check that has failed is no reason to withdraw anything.
    if any(finding.code == NOT_CHECKED for finding in current):
        current += [finding for finding in before.shown if finding.code != NOT_CHECKED]

    # A finding stays while one of the last two checks has made it.
    recent_kinds = _kinds(current) | _kinds(before.last)
    still_shown = [finding for finding in before.shown if _kind(finding) in recent_kinds]
    # A new finding appears when both have made it.
    unconfirmed_kinds = _kinds(before.last) - _kinds(still_shown)
    newly_shown = [finding for finding in current if _kind(finding) in unconfirmed_kinds]

    shown = sorted(still_shown + newly_shown, key=lambda finding: -finding.severity)
    return CheckHistory(tuple(shown), tuple(current))


def _worth_showing(findings: Iterable[Finding]) -> list[Finding]:
    relevant = [
        finding for finding in findings if finding.severity is Severity.REFUSAL or _is_shown_warning(finding)
    ]
    relevant.sort(key=_kind)  # merged findings get the variant of the first
    by_kind = {_kind(finding): finding for finding in map(_shortened, merge_similar(relevant))}
    # In a fixed order, so that two checks of the same job choose the same.
    ordered = sorted(by_kind.values(), key=lambda finding: (-finding.severity, _kind(finding)))
    return ordered[:MOST_FINDINGS]


def _is_shown_warning(finding: Finding) -> bool:
    return finding.severity is Severity.WARNING and finding.code in SHOWN_WARNINGS


def _shortened(finding: Finding) -> Finding:
    return replace(
        finding,
        what=finding.what[:_LONGEST],
        evidence=finding.evidence[:_LONGEST],
        fix=finding.fix[:_LONGEST],
        variant=finding.variant[:_LONGEST],
    )


def _kind(finding: Finding) -> tuple[str, Severity, str]:
    """Return what two checks must agree on. The texts have pids and sizes, which keep changing."""
    return finding.code, finding.severity, finding.variant


def _kinds(findings: Sequence[Finding]) -> set[tuple[str, Severity, str]]:
    return set(map(_kind, findings))
