"""Finds what a release had and today's code lacks, and holds each loss to the changelog's upgrade steps."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.release import NEWEST, Release
from tests.support.release.documents import leaves

CHANGELOG = Path(__file__).parents[3] / "CHANGELOG.md"
_STEPS = re.compile(r"(?ms)^### Upgrade steps$(.*?)(?=^#|\Z)")
_START_OF_A_STEP = re.compile(r"(?m)^(?=\S| *[-|] )")
_SUBJECT = re.compile(
    r"(?:takes|has|label|exits with|is a|argument \d+ is(?! optional)) (\S+)$|(?!argument )(\S+)"
)


@dataclass(frozen=True)
class Loss:
    fact: str
    names: tuple[str, ...] = ()
    """What one upgrade step must name in backticks. Empty if no step can excuse the loss."""

    def is_named_in(self, spans: Sequence[str]) -> bool:
        """Return whether the code spans of one step have all the names."""
        if len(self.names) == 1:
            # Only a span of its own counts: `links --test` does not announce the end of `links`.
            alone = rf"(cw-snapshot |\S*\.)?{re.escape(self.names[0])}([=:].*)?"
            return any(re.fullmatch(alone, span) for span in spans)
        words = (rf"(?<![\w-]){re.escape(name)}(?![\w-])" for name in self.names)
        return bool(self.names) and all(re.search(word, "\n".join(spans)) for word in words)


def steps_since(release: Release, changelog: str) -> list[list[str]]:
    """Return the code spans of each upgrade step that a user of this release has yet to follow."""
    later, _ = re.split(rf"(?m)^## .*\({release.commit}\)$", changelog)
    steps = (step for section in _STEPS.findall(later) for step in _START_OF_A_STEP.split(section))
    return [re.findall(r"`([^`]+)`", " ".join(step.split())) for step in steps]


def assert_announced(losses: Iterable[Loss], since: Release = NEWEST) -> None:
    """Fail unless an upgrade step of a later release names each loss."""
    steps = steps_since(since, CHANGELOG.read_text())
    facts_by_names: dict[tuple[str, ...], list[str]] = {}
    for loss in losses:
        if not any(map(loss.is_named_in, steps)):
            facts_by_names.setdefault(loss.names, []).append(loss.fact)
    lines = [f"{since} had what today's code lacks."]
    lines += [f"Bring it back: {fact}" for fact in facts_by_names.pop((), ())]
    if facts_by_names:
        lines.append(
            "Bring these back, or add steps to `### Upgrade steps` of the coming release in CHANGELOG.md. "
            "One step must have all the names of a line, in backticks:"
        )
    for names, facts in sorted(facts_by_names.items()):
        lines.append(f"- {' and '.join(f'`{name}`' for name in names)}    ({facts[0]})")
    assert len(lines) == 1, "\n".join(lines)


def lost_facts(part: str, then: Any, now: Any) -> Iterator[Loss]:
    """Compare a part of the surface, which is a list of facts or has such a list for each name."""
    if isinstance(then, list):
        for fact in sorted(set(then) - set(now)):
            name = fact.split()[0]
            yield Loss(f"{part}: {fact}", (_last_key(name) if part == "policy-file" else name,))
        return
    for full_name, facts in then.items():
        name = full_name.removeprefix("cw-snapshot ")
        if full_name not in now:
            yield Loss(f"{part}: {full_name}", (name,))
            continue
        for fact in sorted(set(facts) - set(now[full_name])):
            subject = _SUBJECT.match(str(fact).rpartition(": ")[2])
            names = (name, subject[1] or subject[2]) if subject else (name,)
            yield Loss(f"{part}: {full_name}: {fact}", names)


def lost_shapes(step: str, then: Collection[str], now: Collection[str]) -> Iterator[Loss]:
    """Compare two results of `scenario.shape`. What a lost key held needs no name of its own."""
    accepted = {*now, *(fact.replace(": integer", ": number") for fact in now)}
    lost = {fact: re.split(": | = ", fact)[0] for fact in then if fact not in accepted}
    lost_paths = {path for fact, path in lost.items() if fact.startswith(f"{path}: ")}
    if "." in lost_paths or "[]" in lost_paths:
        yield Loss(f"{step}: the whole document", (step.rpartition(": ")[2],))
        return
    for fact, path in lost.items():
        if not any(path.startswith((f"{outer}.", f"{outer}[")) for outer in lost_paths):
            name = _last_key(path) if path in lost_paths else fact.partition(" = ")[2]
            yield Loss(f"{step}: {fact}", (name,))


def lost_values(then: Any, now: Any, path: str = "") -> Iterator[Loss]:
    """Compare what two releases say about the same stored data. A key may go, but no value may change."""
    if isinstance(then, dict) and isinstance(now, dict):
        for key, inner in then.items():
            if key in now:
                yield from lost_values(inner, now[key], f"{path}.{key}")
            elif any(leaves(inner)):
                yield Loss(f"{path}.{key}", (key,))
    elif isinstance(then, list) and isinstance(now, list) and len(then) <= len(now):
        for place, inner in enumerate(then):
            yield from lost_values(inner, now[place], f"{path}.{place}")
    elif any(leaves(then)) and then != now:
        yield Loss(f"{path} was {then!r}, and is {now!r}")


def _last_key(path: str) -> str:
    return re.sub(r"(\[\]|\.\*)+$", "", path).rpartition(".")[2]
