"""The section of a page that shows what the fabric probes say: the verdict, and a picture of the links.

The picture is an SVG with a row for each tier of the network: NICs (tier 0) at the bottom, switches above.

A *leaf* is a switch that NICs are cabled to. A link is one direction of a cable. It is a *candidate* if the
probes suspect it, but can't tell it from other suspects. Faulty links and candidates are *marked* with an
arrow (docs/internals/probes.md).
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING

from cw_snapshot.cli.base.tables import truncate
from cw_snapshot.cli.network_probe_cmd import verdict_lines_by_state
from cw_snapshot.cli.status_page.cluster_sections import first_few
from cw_snapshot.cli.status_page.markup import Html, tag

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.fabric.verdict import DrawnLink, NetworkVerdict

# These sizes are in the picture's own units.
_WIDTH = 1100
_TIER_DISTANCE = 110
_BOX_HEIGHT = 24
_LETTER_WIDTH = 7.5
_GAP = 8
"""The least space between two boxes."""
_LONGEST_NAME = 28
_STATES = {
    "clear": "seen",
    "unknown": "unknown: too few probes",
    "candidate": "candidate",
    "faulty": "faulty, in the arrow's direction",
}
"""The legend, in the order of drawing: what matters most is on top."""
_MARKED = ("faulty", "candidate")
_TONES = {"faulty": ".risk", "unsure": ".watch", "clear": ".safe", "unseen": ""}
"""The CSS class for each kind of line of the verdict, in the order of the page."""

_Point = tuple[float, float]


def network_section(verdict: NetworkVerdict, dead_nodes: Collection[str] = ()) -> Html:
    """Return the section `#network`. A fabric without traced links gets no picture, and neither does a large
    one without suspects.

    :param dead_nodes: are drawn in red, also if no probe crosses their links any more.
    """
    lines = verdict_lines_by_state(verdict)
    rows = [tag(f"p{tone}", line) for state, tone in _TONES.items() for line in lines[state]]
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
    linked_nodes = {nic.partition(":")[0] for nic in linked}  # a NIC is called NODE:INTERFACE
    return linked, sorted(set(dead_nodes) - linked_nodes, key=_by_number)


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
    marked.sort(key=lambda drawn: drawn.state != "faulty")
    important = [*dict.fromkeys(name for drawn in marked for name in (drawn.link.source, drawn.link.target))]
    lines = []
    for state in _STATES:
        for drawn in links:
            if drawn.state == state:
                start, end = _ends(positions[drawn.link.source], positions[drawn.link.target])
                lines.append(_line(state, start, end, f"{drawn.link}: {state}"))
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
    for drawn in links:
        tiers |= _ends_and_tiers(drawn)
        source_tier, target_tier = drawn.tiers
        if source_tier == 0:
            leaf[drawn.link.source] = drawn.link.target
        elif target_tier == 0:
            leaf[drawn.link.target] = drawn.link.source

    rows = defaultdict(list)
    for name in sorted(tiers, key=lambda name: (_by_number(leaf.get(name, "")), _by_number(name))):
        rows[tiers[name]].append(name)
    return [rows[tier] for tier in sorted(rows, reverse=True)]


def _by_number(name: str) -> str:
    """Return a key that sorts leaf2 before leaf10."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(9), name)


def _ends(source: _Point, target: _Point) -> tuple[_Point, _Point]:
    """Return where a link leaves one box and enters the other. The two directions run side by side."""
    x1, y1 = source
    x2, y2 = target
    if y1 == y2:  # within a tier, one direction runs above the boxes and the other below
        lift = math.copysign(_BOX_HEIGHT / 2 + 4, x2 - x1)
        return (x1, y1 + lift), (x2, y2 + lift)
    direction = 1 if y2 > y1 else -1
    side = 4 * direction
    edge = _BOX_HEIGHT / 2 * direction
    return (x1 + side, y1 + edge), (x2 + side, y2 - edge)


def _line(state: str, source: _Point, target: _Point, title: str = "") -> Html:
    x1, y1 = source
    x2, y2 = target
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
        x, y = positions[name]
        text = truncate(name, _LONGEST_NAME)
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
        if name in dead:
            selector = "g.dead"
        elif name in important:
            selector = "g.end"
        else:
            selector = "g"
        boxes.append(tag(selector, tag("title", name), frame, words))
    yield from boxes
