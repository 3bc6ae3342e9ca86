"""Shortens text that has a line for each of many nodes. Pure.

This is only for people, and happens where the text is printed or logged: JSON keeps every line.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from dataclasses import replace

from cw_snapshot._text import first_lines
from cw_snapshot.coordinator.schedulers.host_lists import SPELLED_OUT, compress, nodes_in_order
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding, merge_similar

_MAY_VARY = re.compile(r"(^[\w.#-]+(?=: )|(?<![\w.#-])(?=[\w.#-]*\d)[\w.#-]+)")
"""Matches a name that labels the line, and each word with a digit: names, addresses, pids and sizes."""
_EXAMPLES = 3
_MOST_WITHOUT_NAME = 32
"""How many similar lines are shown if no name tells them apart."""


def merge_lines(lines: Iterable[str]) -> list[str]:
    """Merge many lines that differ only in a name into one with ranges. If they also differ in their numbers,
    a few stand for all. Any other line stays as it is, and where it is.
    """
    # In a split line, the parts at even positions are fixed text, and the others are the words that may vary.
    split_lines = [_MAY_VARY.split(line) for line in lines]
    similar: dict[tuple[str, ...], list[list[str]]] = {}
    for parts in split_lines:
        similar.setdefault(tuple(parts[::2]), []).append(parts)

    merged = []
    for parts in split_lines:
        group = similar[tuple(parts[::2])]
        if len(group) <= SPELLED_OUT:
            merged.append("".join(parts))
        elif parts is group[0]:  # a large group is shown where its first line was
            for subgroup in _by_common_words(group):
                merged += _merge_group(subgroup)
    return merged


def _by_common_words(group: Sequence[list[str]]) -> list[list[list[str]]]:
    """Divide similar lines by the words of which there are only a few, such as an error's number. Otherwise a
    pid in each line would hide the node with another error.
    """
    common_columns = [
        column for column, words in enumerate(zip(*group, strict=True)) if len(set(words)) <= _EXAMPLES
    ]
    divided: dict[tuple[str, ...], list[list[str]]] = {}
    for parts in group:
        divided.setdefault(tuple(parts[column] for column in common_columns), []).append(parts)
    return sorted(divided.values(), key=len, reverse=True)


def _merge_group(group: Sequence[list[str]]) -> list[str]:
    """Merge similar split lines by their first column of names."""
    columns = enumerate(zip(*group, strict=True))
    column = next((column for column, words in columns if _are_names(words)), None)
    if column is None:
        distinct_lines = dict.fromkeys("".join(parts) for parts in group)
        return first_lines(list(distinct_lines), _MOST_WITHOUT_NAME)

    # Collect the names that have the same text around them.
    names: dict[tuple[str, str], list[str]] = {}
    for parts in group:
        before = "".join(parts[:column])
        after = "".join(parts[column + 1 :])
        names.setdefault((before, after), []).append(parts[column])

    texts = sorted(names, key=lambda text: -len(names[text]))
    shown = len(texts) if len(texts) <= SPELLED_OUT else _EXAMPLES
    lines = [before + compress(names[before, after]) + after for before, after in texts[:shown]]
    others = [name for text in texts[shown:] for name in names[text]]
    return [*lines, f"and similar for {compress(others)}"] if others else lines


def _are_names(words: Sequence[str]) -> bool:
    return len(set(words)) > 1 and all(word[0].isalpha() for word in words)


def merge_findings(findings: Iterable[Finding]) -> list[Finding]:
    """As `merge_similar`, for findings whose evidence begins with their node. Many nodes become ranges."""
    evidence: dict[Finding, list[str]] = {}
    for finding in findings:
        evidence.setdefault(replace(finding, evidence=""), []).append(finding.evidence)
    return merge_similar(
        replace(finding, evidence=line) for finding, lines in evidence.items() for line in merge_lines(lines)
    )


def error_text(error: CwError) -> str:
    """Return `str(error)`, with the evidence of many nodes merged."""
    shortened = copy(error)
    shortened.evidence = merge_lines(error.evidence)
    return str(shortened)


def moves_text(moves: Mapping[str, str], arrow: str = "->") -> str:
    """Return which nodes were replaced by which: a few as pairs, and many as two ranges."""
    if len(moves) > SPELLED_OUT:
        return f"{nodes_in_order(moves)} {arrow} {nodes_in_order(moves.values())}"
    return ", ".join(f"{source} {arrow} {target}" for source, target in moves.items())
