"""Render the status page: one HTML document that begins with what is down or at risk. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from cw_snapshot._text import count_text
from cw_snapshot.cli.base.tables import size_text, truncate
from cw_snapshot.cli.status_page import cluster_sections
from cw_snapshot.cli.status_page.fabric_picture import network_section
from cw_snapshot.cli.status_page.headline import TITLES, headline_of
from cw_snapshot.cli.status_page.markup import SCRIPT, Html, document, tag
from cw_snapshot.cli.status_page.texts import LONGEST, figure, span_text, utc_text
from cw_snapshot.coordinator.admin.status.overview import StatusOverview
from cw_snapshot.coordinator.admin.status.remote_status import RECENT
from cw_snapshot.coordinator.admin.status.risk import JobOverview, Risk, RiskLevel, TimelineEvent
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text

_WINDOWS = (60, 600, 3600, 6 * 3600, 12 * 3600, 86400)
"""The spans that the timelines may cover, in seconds."""
_PROBLEMS = 3
"""How many problems the status page lists directly; the reader must click to see the rest."""


def render(found: StatusOverview) -> bytes:
    """Return the page, in UTF-8."""
    level, headline = headline_of(found)
    # Only the store knows of a runner on another machine.
    runner = "on" if found.runner else "unknown" if found.store and not found.store.usable else "off"
    header = tag(
        "header",
        tag("p.dim", tag("b", "cw-snapshot"), f" on {found.host} · {utc_text(found.at)} UTC"),
        tag(f"h1.{level.name.lower()}", headline),
        tag("p.dim", f"{found.repository or 'no repository'} · policy runner {runner}"),
        tag("p.notice.watch", id="stale", hidden="", data_at=int(found.at)),
    )
    footer = tag(
        "footer.dim",
        f"Shows each job's newest {RECENT} snapshots (fewer with hundreds of jobs) and other operations; "
        "cw-snapshot list and status --all show the rest. A good snapshot is "
        "committed and not marked as bad; only a drill proves that it restores. Losses leave out the time to "
        "queue and restore.",
    )
    dead = [node.name for node in found.nodes if node.is_gone]
    network = [network_section(found.network, dead)] if found.network else []
    clear = bool(found.network and found.network.state == "clear")
    main = tag(
        "main",
        *cluster_sections.outages(found),
        *cluster_sections.fleet(found.fleet),
        *cluster_sections.cluster(found),
        *([] if clear else network),
        *_problems(found),
        *cluster_sections.recoveries(found),
        _totals(found),
        *_jobs(found),
        *_series(found),
        *cluster_sections.savings(found),
        *(network if clear else []),
    )
    return document(f"{headline} · cw-snapshot on {found.host}", header, main, footer, tag("script", SCRIPT))


def _pause(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds * 1e3:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"


def _size(count: int | None) -> str:
    return "-" if count is None else size_text(count)


def _cost(node_seconds: float) -> str:
    hours = node_seconds / 3600
    return f"{hours:,.1f} node-hours" if hours >= 1 else f"{hours * 60:.1f} node-minutes"


def _problems(found: StatusOverview) -> Iterator[Html]:
    lines = [tag("p", truncate(line, LONGEST)) for line in found.unread]
    if lines:
        shown = cluster_sections.first_few(lines, _PROBLEMS)
        yield tag("section.notice.watch", tag("h2", "Could not read"), *shown, id="unread")
    unhealed = [
        tag("p", tag("b", job.id), f": {truncate(str(obstacle), LONGEST)}")
        for job in (rated.job for rated in found.jobs if rated.job.may_run)
        for obstacle in job.obstacles
    ]
    if unhealed:
        shown = cluster_sections.first_few(unhealed, _PROBLEMS)
        yield tag("section.notice.watch", tag("h2", "Can't be healed"), *shown, id="unhealed")
    if found.prune_failure:
        yield tag("section.notice.watch", tag("h2", "Pruning fails"), truncate(found.prune_failure, LONGEST))


def _totals(found: StatusOverview) -> Html:
    live = [rated for rated in found.jobs if rated.job.may_run]
    unknown = sum(rated.loss is None for rated in live)
    cost = "unknown" if live and unknown == len(live) else _cost(sum(v.node_seconds for v in live))
    ended = [op for v in found.jobs for op in v.job.operations if not op.runs and found.at - op.at < 86400]
    remark = (
        f"leaves out {count_text(unknown, 'job')} with an unknown loss"
        if unknown
        else "summed over all running jobs"
    )
    protected = sum(rated.level is RiskLevel.SAFE for rated in live)
    down = len(found.outages)
    return tag(
        "section.totals",
        figure("A failure now would cost", cost, remark),
        figure(
            "Protected",
            f"{protected:,} of {len(live) + down:,}",
            f"jobs, with {down:,} down" if down else "running jobs",
        ),
        figure(
            "Failed operations in 24 h",
            f"{sum(op.failed for op in ended):,} of {len(ended):,}",
            "takes, restores and others",
        ),
    )


def _running(found: StatusOverview) -> Iterator[Html]:
    rows = [
        tag(
            "p.operation",
            tag("span", tag("b", rated.job.id), f" {op.kind} · {op.text or 'starting'}", tag("small", op.id)),
            tag(
                "span.dim",
                f"begun {span_text(found.at - op.at)} ago",
                " elsewhere" * (op.outcome != "running"),
            ),
            tag(
                "label.dim",
                tag("progress", value=op.done, max=op.seen),
                f"{_size(op.done)} of {_size(op.seen)}",
            )
            if op.seen
            else "",
        )
        for rated in found.jobs
        for op in rated.job.operations
        if op.runs
    ]
    if rows:
        yield tag("section", tag("h2", "Running operations"), tag("div.card", *rows), id="running")


def _events(job: JobOverview) -> list[TimelineEvent]:
    """Return a job's snapshots and other operations, newest first. A take that succeeded appears as its
    snapshot.
    """
    others = [op for op in job.operations if op.failed or not (op.runs or op.kind == "take")]
    return sorted([*(job.snapshots or []), *others[-RECENT:]], key=lambda event: event.at)[::-1]


def _jobs(found: StatusOverview) -> Iterator[Html]:
    if not found.jobs:
        yield tag("p", "Start a job with ", tag("code", "cw-snapshot run -- COMMAND"))
        return
    current = [v for v in found.jobs if v.level is not RiskLevel.OVER] or found.jobs
    oldest = max(max([v.loss or 0, *(found.at - e.at for e in _events(v.job))]) for v in current)
    window = next((window for window in _WINDOWS if window >= oldest), _WINDOWS[-1])
    keys = {
        "good": "snapshot (taller: longer pause)",
        "bad": "failure",
        "move": "migration, restore or recovery",
        "gap": "unsaved work",
    }
    hint = "Filter by job, label, node or message"
    yield tag(
        "div.tools",
        tag("input", id="filter", type="search", placeholder=hint, aria_label=hint, hidden=""),
        tag("p.legend", *(tag("small", tag(f"i.{kind}"), text) for kind, text in keys.items())),
    )
    axis = tag("small.axis", tag("span", f"{span_text(window)} ago"), tag("span", "now"))
    heads = tag("div.heads", *(tag("small", t) for t in ("Job", "Would lose", "Newest good snapshot")), axis)
    for level, title in TITLES.items():
        rows = [_job(rated, found.at, window) for rated in found.jobs if rated.level is level]
        if rows:
            heading = tag("h2", f"{title} ", tag("span.dim", str(len(rows))))
            yield tag(f"section.group.{level.name.lower()}", heading, tag("div.card", heads, *rows))
        if level is RiskLevel.RISK:
            yield from _running(found)
    yield tag("p.dim", "No job matches.", id="nothing", hidden="")


def _series(found: StatusOverview) -> Iterator[Html]:
    """Yield the section with the newest good checkpoint or version of weights under each name."""
    rows = []
    for name, entries in found.series.items():
        newest = next((entry for entry in reversed(entries) if not entry.failed), entries[-1])
        bad = sum(entry.failed for entry in entries)
        marks = tag("b.failed", f" {bad} of the last {len(entries)} marked bad") if bad else ""
        cells = (tag("b", name), newest.kind, f"{span_text(found.at - newest.at)} ago")
        sizes = (_size(newest.seen), _size(newest.stored))
        last = tag("td", truncate(newest.text, LONGEST), " ", tag("code", newest.id), marks)
        rows.append(tag("tr", *(tag("td", cell) for cell in (*cells, *sizes)), last))
    if rows:
        heads = tag("tr", *(tag("th", t) for t in ("Name", "Kind", "Newest", "Size", "Written", "Label")))
        table = tag("div.card", tag("div.more", tag("table", heads, *rows)))
        yield tag("section", tag("h2", "Checkpoints and weights"), table, id="series")


def _job(rated: Risk, now: float, window: int) -> Html:
    job = rated.job
    newest = rated.job.newest
    events = _events(rated.job)
    nodes = count_text(len(job.nodes), "node") if job.nodes else ""
    about = " · ".join(filter(None, (job.state, nodes, job.stats.policy and f"policy {job.stats.policy}")))
    loss = ("unknown" if job.may_run else "-", "")
    age = ("unknown" if job.snapshots is None else "none", "")
    if rated.loss is not None:
        loss = span_text(rated.loss), _cost(rated.node_seconds) if len(job.nodes) > 1 else ""
    if newest is not None:
        pause = "" if newest.pause is None else f" · {_pause(newest.pause)} pause"
        age = f"{span_text(now - newest.at)} ago", _size(newest.seen) + pause
    summary = tag(
        "summary",
        tag("span.name", tag("b", job.id), tag("small", about), tag("span.why", "; ".join(rated.reasons))),
        figure("Would lose", *loss),
        figure("Newest good snapshot", *age),
        _timeline(events, rated.loss, now, window),
    )
    more = tag("div.more", tag("dl", *_facts(job, now)), _history(events) if events else "")
    return tag("details.job", summary, more, id=f"job-{job.id}")


def _timeline(events: Sequence[TimelineEvent], loss: float | None, now: float, window: int) -> Html:
    def x(at: float) -> float:
        return round(100 * min(1, max(0, 1 - (now - at) / window)), 1)

    shown = [event for event in events if now - event.at <= window]
    longest = max((event.pause or 0 for event in shown if event.kind == "snapshot"), default=0) or 1
    marks = []
    if loss:
        marks.append(
            tag("rect.gap", x=f"{x(now - loss)}%", width=f"{100 - x(now - loss):.1f}%", y=12, height=24)
        )
    for event in shown:
        at = f"{x(event.at)}%"
        if event.kind == "snapshot" and not event.failed:
            height = round(6 + 18 * (event.pause or 0) / longest)
            marks.append(tag("rect.good", x=at, y=36 - height, width=3, height=height))
        else:
            marks.append(tag("circle.bad" if event.failed else "circle.move", cx=at, cy=5, r=4))
    label = f"{count_text(len(shown), 'event')} in {span_text(window)}, {sum(e.failed for e in shown)} failed"
    return tag("svg", *marks, role="img", aria_label=label)


def _facts(job: JobOverview, now: float) -> Iterator[Html]:
    stats = job.stats
    findings = [*job.findings, *job.running_findings]
    facts = {
        **{f"Last {task}": why for task, why in stats.failing.items()},
        **{f"Finding {number}": str(finding) for number, finding in enumerate(findings, 1)},
        "Command": job.command,
        "Labels": job.labels,
        "Same-step recovery": job.same_step,
        "Mirror": job.mirror,
        "Nodes": nodes_text(job.nodes),
        "Started": f"{utc_text(job.started)} UTC, incarnation {job.incarnation}" if job.started else "",
        "Verified": f"{span_text(now - stats.verified_at)} ago" if stats.verified_at else "",
        "Drilled": f"{span_text(now - stats.drilled_at)} ago" if stats.drilled_at else "",
    }
    for name, value in facts.items():
        if value:
            yield from (tag("dt", name), tag("dd", truncate(value, LONGEST)))


def _history(events: Sequence[TimelineEvent]) -> Html:
    rows = [tag("tr", *(tag("th", t) for t in ("Time (UTC)", "Pause", "Memory", "Written", "Event")))]
    for event in events:
        what = tag("b.failed", f"{event.kind}: {event.outcome}") if event.failed else event.kind
        text = tag("p", truncate(event.text, LONGEST)) if event.text else ""
        cells = (utc_text(event.at)[5:], _pause(event.pause), _size(event.seen), _size(event.stored))
        last = tag("td", what, " ", tag("code", event.id), text)
        rows.append(tag("tr", *(tag("td", cell) for cell in cells), last))
    return tag("table", *rows)
