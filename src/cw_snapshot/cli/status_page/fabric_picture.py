"""The section of a page that shows what the fabric probes say: the verdict, and a picture of the links."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING

from cw_snapshot.cli.base.tables import truncate
from cw_snapshot.cli.network_probe_cmd import verdict_lines
from cw_snapshot.cli.status_page.cluster_sections import first_few
from cw_snapshot.cli.status_page.markup import Html, tag

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.fabric.verdict import DrawnLink, NetworkVerdict

_WIDTH, _TIER_DISTANCE, _BOX_HEIGHT, _LETTER_WIDTH, _GAP = 1100, 110, 24, 7.5, 8
"""In the picture's units: its width, the distance of two tiers, the height of a name's box, the width of a
letter, and the least space between two boxes.
"""
_LONGEST_NAME = 28
_STATES = {
    "clear": "seen",
    "unknown": "unknown: too few probes",
    "candidate": "candidate",
    "faulty": "faulty, in the arrow's direction",
}
"""The legend, in the order of drawing: what matters most is on top."""
_MARKED = ("faulty", "candidate")
_TONES = {
    "faulty link": ".risk",
    "unsure": ".watch",
    "  candidates": ".watch",
    "the network": ".safe",
    "the pods' network": ".safe",
}
"""By how a line of the verdict begins. Other lines say what was not seen, and come last."""

_Point = tuple[float, float]


def network_section(verdict: NetworkVerdict, dead_nodes: Collection[str] = ()) -> Html:
    """Return the section `#network`. A fabric without traced links gets no picture, and neither does a large
    one without suspects.

    :param dead_nodes: are drawn in red, also if no probe crosses their links any more.
    """
    toned = [
        (next((tone for start, tone in _TONES.items() if line.startswith(start)), ""), line)
        for line in verdict_lines(verdict)
    ]
    toned.sort(key=lambda pair: (pair[0] != ".risk", not pair[0]))
    rows = [tag(f"p{tone}", line) for tone, line in toned]
    picture = []
    if verdict.drawn:
        picture = [tag("div", _picture(verdict.drawn, dead_nodes), _legend(verdict, dead_nodes))]
    return tag(
        "section", tag("h2", "Network"), tag("div.card.lines", *first_few(rows), *picture), id="network"
    )


def _legend(verdict: NetworkVerdict, dead_nodes: Collection[str]) -> Html:
    states = {drawn.state for drawn in verdict.drawn}
    keys = [
        tag("small", tag("svg.fabric.key", _line(state, (0, 9), (44, 9)), viewBox="0 0 44 18"), text)
        for state, text in reversed(_STATES.items())
        if state in states
    ]
    if dead_nodes:
        box = tag("g.dead", tag("rect", x=2, y=2, width=40, height=14, rx=4))
        keys.insert(0, tag("small", tag("svg.fabric.key", box, viewBox="0 0 44 18"), "node does not answer"))
    return tag("p.legend", *keys, tag("small", f"{len(verdict.drawn):,} links shown, one for each direction"))


def _dead_ends(links: Sequence[DrawnLink], dead_nodes: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the dead nodes' NICs that have links in the picture, and the dead nodes that have none."""
    nics = {name for drawn in links for name, tier in _ends_and_tiers(drawn) if tier == 0}
    linked = sorted(nic for nic in nics if nic.partition(":")[0] in dead_nodes)
    return linked, sorted(set(dead_nodes) - {nic.partition(":")[0] for nic in linked}, key=_by_number)


def _picture(links: Sequence[DrawnLink], dead_nodes: Collection[str]) -> Html:
    rows = _rows(links)
    linked, unlinked = _dead_ends(links, dead_nodes)
    dead = [*linked, *unlinked]
    # A dead node answers no trace, so its leaf may be unknown. It then stands alone, below the others.
    if unlinked:
        rows.append(unlinked)
    positions: dict[str, _Point] = {
        name: (_WIDTH * (column + 0.5) / len(row), _BOX_HEIGHT + _TIER_DISTANCE * number)
        for number, row in enumerate(rows)
        for column, name in enumerate(row)
    }
    marked = [drawn for drawn in links if drawn.state in _MARKED]
    marked.sort(key=lambda one: one.state != "faulty")
    important = [*dict.fromkeys(name for drawn in marked for name in (drawn.link.source, drawn.link.target))]
    lines = [
        _line(state, *_ends(positions[one.link.source], positions[one.link.target]), f"{one.link}: {state}")
        for state in _STATES
        for one in links
        if one.state == state
    ]
    names = [shape for row in rows for shape in _names(row, positions, [*dead, *important], dead)]
    facts = [*(f"{name}: no answer" for name in dead), *(f"{drawn.link}: {drawn.state}" for drawn in marked)]
    label = "; ".join(["The links of the network", *facts])
    box = f"0 0 {_WIDTH} {2 * _BOX_HEIGHT + _TIER_DISTANCE * (len(rows) - 1)}"
    return tag("svg.fabric", *lines, *names, viewBox=box, role="img", aria_label=truncate(label, 400))


def _ends_and_tiers(drawn: DrawnLink) -> Iterator[tuple[str, int]]:
    return zip((drawn.link.source, drawn.link.target), drawn.tiers, strict=True)


def _rows(links: Sequence[DrawnLink]) -> list[list[str]]:
    """Return the names in each tier, the highest first. Each NIC stands below its leaf."""
    tiers = dict[str, int]()
    leaf = dict[str, str]()
    for one in links:
        ends = one.link.source, one.link.target
        tiers |= _ends_and_tiers(one)
        if 0 in one.tiers:
            leaf[ends[one.tiers.index(0)]] = ends[1 - one.tiers.index(0)]
    rows = defaultdict(list)
    for name in sorted(tiers, key=lambda name: (_by_number(leaf.get(name, "")), _by_number(name))):
        rows[tiers[name]].append(name)
    return [rows[tier] for tier in sorted(rows, reverse=True)]


def _by_number(name: str) -> str:
    """Return a key that sorts leaf2 before leaf10."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(9), name)


def _ends(source: _Point, target: _Point) -> tuple[_Point, _Point]:
    """Return where a link leaves one box and enters the other. The two directions run side by side."""
    down = (target[1] > source[1]) - (target[1] < source[1])
    if not down:
        lift = math.copysign(_BOX_HEIGHT / 2 + 4, target[0] - source[0])
        return (source[0], source[1] + lift), (target[0], target[1] + lift)
    side = 4 * down
    edge = _BOX_HEIGHT / 2 * down
    return (source[0] + side, source[1] + edge), (target[0] + side, target[1] - edge)


def _line(state: str, source: _Point, target: _Point, title: str = "") -> Html:
    (x1, y1), (x2, y2) = source, target
    shapes = [tag("path", d=f"M{x1:.0f} {y1:.0f}L{x2:.0f} {y2:.0f}")]
    if state in _MARKED:
        angle = math.degrees(math.atan2(y2 - y1, x2 - x1))
        # Off the middle, where links cross and the opposite direction may have its arrow.
        place = f"translate({x1 + 0.7 * (x2 - x1):.0f} {y1 + 0.7 * (y2 - y1):.0f}) rotate({angle:.0f})"
        shapes.append(tag("polygon", points="10,0 -8,8 -8,-8", transform=place))
    return tag(f"g.{state}", tag("title", title) if title else "", *shapes)


def _names(
    row: Sequence[str], positions: dict[str, _Point], important: Sequence[str], dead: Collection[str]
) -> Iterator[Html]:
    """Yield a tier's switches or NICs: a box with the name where that fits, and else a dot. The `important`
    names get their room first.
    """
    occupied = list[tuple[float, float]]()
    boxes = []
    for name in dict.fromkeys([*(name for name in important if name in row), *row]):
        (x, y), text = positions[name], truncate(name, _LONGEST_NAME)
        width = len(text) * _LETTER_WIDTH + 12
        left = min(max(x - width / 2, 1), _WIDTH - width - 1)
        crowded = width + _GAP > _WIDTH / len(row) and name not in important
        if crowded or any(left < end + _GAP and start < left + width + _GAP for start, end in occupied):
            yield tag("circle.dead" if name in dead else "circle", tag("title", name), cx=round(x), cy=y, r=3)
            continue
        occupied.append((left, left + width))
        frame = tag(
            "rect", x=round(left), y=y - _BOX_HEIGHT / 2, width=round(width), height=_BOX_HEIGHT, rx=5
        )
        words = tag("text", text, x=round(left + width / 2), y=y + 4)
        selector = "g.dead" if name in dead else "g.end" if name in important else "g"
        boxes.append(tag(selector, tag("title", name), frame, words))
    yield from boxes
