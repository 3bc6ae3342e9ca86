"""Print the predictions and results of `take`.

A plan or report has one of two forms. For a job on this machine, its field `local` has the details of the
only tree. For a job on nodes, `local` is None, and the nodes' figures are summarized.

A *collapse* (`take --collapse`) merges the job's small pages into huge pages, for a shorter pause.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from mmap import PAGESIZE
from typing import TYPE_CHECKING

import click

from cw_snapshot._text import count_text
from cw_snapshot.cli.base.shown_names import shown_name
from cw_snapshot.cli.base.tables import print_table, printable, size_text
from cw_snapshot.coordinator.schedulers.host_lists import SPELLED_OUT, nodes_text
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.snapshot.findings import Finding, Severity, label, merge_similar

if TYPE_CHECKING:
    from cw_snapshot.coordinator.node.phases.take_report import CollapseReport, TreeTakeReport
    from cw_snapshot.coordinator.operations.reports import TakePlan, TakeReport
    from cw_snapshot.coordinator.protocol.messages.take import PredictionJson
    from cw_snapshot.snapshot.preflight.prediction.predict import PauseParts, Prediction, TreeSize

_LEAST_SHOWN = 50e-6
"""The shortest step of a take's pause, in seconds, that gets a line of its own in the printed breakdown."""
_USUAL_DEVIATION = 0.25
"""A node's prediction differs from the others if it is off their median by more than this share."""


def seconds_text(seconds: float) -> str:
    return f"{seconds * 1e3:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"


def _precise_seconds_text(seconds: float) -> str:
    return f"{seconds * 1e3:.1f} ms" if seconds < 0.01 else seconds_text(seconds)


def _part_texts(facts: TreeSize, parts: PauseParts) -> Iterator[tuple[float, str]]:
    """Yield each part of a predicted pause: its seconds, and what they are spent on."""
    yield parts.base, "of any pause"
    yield parts.processes, f"{facts.processes} processes"
    yield parts.threads, f"{facts.threads} threads"
    yield parts.descriptors, f"{facts.descriptors} descriptors"
    yield parts.connections, f"{facts.connections} TCP connections"
    yield parts.mappings, f"{facts.mappings} mappings"
    yield (
        parts.page_tables,
        f"page tables of {size_text(facts.small_pages * PAGESIZE)} in {PAGESIZE >> 10} KiB pages",
    )
    yield parts.huge_pages, f"{facts.huge_pages} huge pages"
    yield parts.pinned, f"{size_text(facts.pinned_bytes)} pinned memory, copied"
    zeros = f"; {size_text(facts.nccl_zero_bytes)} of NCCL's zeros, read" if facts.nccl_zero_bytes else ""
    yield parts.shared, f"{size_text(facts.shared_bytes)} shared memory, copied{zeros}"
    yield parts.carried, f"{size_text(facts.carried_bytes)} of files, copied"
    yield (
        parts.pages,
        f"{size_text(facts.read_in_pause_bytes)} of pages, stored in the pause to stay within a "
        "memory or task limit",
    )
    place = "pinned arenas" if facts.arena_gpus else "the host"
    yield parts.gpus, f"{size_text(facts.gpu_bytes)} of GPU memory, to {place} and back"
    yield parts.gpu_fork, "page tables of the driver's copy of GPU memory"
    yield parts.nccl, "to take NCCL down and up, as in earlier takes"
    yield parts.reserved, f"a scan of each page of {size_text(facts.reserved_bytes)} (kernel before 6.7)"


def plan_lines(prediction: Prediction) -> Iterator[str]:
    """Yield the lines of `take --plan`: the predicted pause and its steps, the extra memory that the take
    needs, the bytes to read and store, and the time until the snapshot is durable.
    """
    facts = prediction.facts
    speed = f"{prediction.pace.factor:.2f} times as long as our reference machine"
    page = f"{prediction.pace.page_seconds * 1e9:.0f} ns a page"
    source = "measured" if prediction.pace.measured else "assumed"
    yield f"pause         about {seconds_text(prediction.pause_seconds)}"
    yield f"              this machine takes {speed}, and {page} ({source})"
    yield f"              the job keeps the CPUs {facts.busy:.0%} busy"
    for seconds, text in _part_texts(facts, prediction.parts):
        if seconds >= _LEAST_SHOWN:
            yield f"  {_precise_seconds_text(seconds):>10}  {text}"
    if prediction.rates.pause_factor != 1:
        yield (
            f"              {prediction.rates.pause_factor:.2f} times the estimate, "
            "to match this job's earlier pauses"
        )
    yield (
        f"memory        at most {size_text(prediction.extra_memory_bytes)} extra if the job rewrites all its "
        f"memory, and {size_text(prediction.copied_bytes)} of copies, until the snapshot is stored"
    )
    expected = "" if prediction.stored_bytes is None else f", about {size_text(prediction.stored_bytes)}"
    yield (
        f"bytes         {size_text(prediction.read_bytes)} to read and hash, "
        f"at most {size_text(prediction.stored_most_bytes)} "
        f"to store{expected}"
    )
    rate = size_text(round(prediction.rates.bytes_per_second))
    yield (
        f"durable       after about {prediction.durable_seconds:.1f} s, "
        f"at {rate}/s ({prediction.rates.source})"
    )


def collapse_lines(report: CollapseReport, *, planned: bool) -> Iterator[str]:
    collapse = report.collapse.to_json()
    pause = f"{seconds_text(report.pause_before)} -> {seconds_text(report.pause_after)}"
    if planned:
        yield (
            f"collapse      of {size_text(collapse['candidate_bytes'])}: pause {pause} as predicted, "
            f"for at most {size_text(collapse['growth_bytes'])} more memory "
            f"and about {collapse['seconds']:.1f} s of one core"
        )
        return
    yield (
        f"{size_text(collapse['collapsed_bytes'])} of {size_text(collapse['candidate_bytes'])} "
        f"made huge pages in {collapse['seconds']:.1f} s; predicted pause {pause}"
    )
    failed = ", ".join(f"{count} {name}" for name, count in sorted(collapse["failed"].items()))
    if failed:
        yield f"huge pages that the kernel refused: {failed}"
    if collapse["stopped"]:
        yield f"the collapse ended early: {collapse['stopped']}"


def compared_lines(compared: Mapping[str, Mapping[str, float | None]]) -> Iterator[str]:
    """Yield a line for each figure of a take, with its actual and its predicted value. Accepts records of any
    version.
    """
    formats = {
        "pause_seconds": ("pause", seconds_text),
        "durable_seconds": ("durable after", seconds_text),
        "read_bytes": ("read", size_text),
        "stored_bytes": ("stored", size_text),
        "extra_memory_bytes": ("extra memory", size_text),
    }
    for name, (title, to_text) in formats.items():
        figure = compared.get(name, {})
        actual = figure.get("actual")
        if actual is None:
            continue
        expected = {"predicted": figure.get("predicted"), "at most": figure.get("at_most")}
        predictions = [f"{kind} {to_text(value)}" for kind, value in expected.items() if value is not None]
        yield f"{title:<14}{to_text(actual):<12}{', '.join(predictions)}"


def print_plan(plan: TakePlan) -> None:
    if plan.local:
        print_tree_plan(plan.local)
    else:
        _print_nodes_plan(plan)


def print_tree_plan(report: TreeTakeReport) -> None:
    prediction = report.predicted
    assert prediction is not None
    processes = count_text(prediction.facts.processes, "process", "processes")
    threads = count_text(prediction.facts.threads, "thread")
    click.echo(f"job           {shown_name(report.job)}: {processes}, {threads}")
    for line in plan_lines(prediction):
        click.echo(line)
    if report.collapsing:
        for line in collapse_lines(report.collapsing, planned=True):
            click.echo(line)
    for finding in merge_similar(report.findings):
        click.echo(f"{_severity(finding):<13} {printable(str(finding))}")
    if not report.findings:
        click.echo("findings      none")


def _severity(finding: Finding) -> str:
    return label(finding) if finding.severity is Severity.WARNING else finding.severity.name.lower()


def _print_nodes_plan(plan: TakePlan) -> None:
    """Print at most one line per node: full plans for many nodes would fill pages."""
    nodes = "1 node" if len(plan.nodes) == 1 else f"{len(plan.nodes)} nodes"
    click.echo(f"job           {shown_name(plan.job)} on {nodes}")
    click.echo(f"pause         about {seconds_text(plan.pause_seconds)}, until the slowest node is done")
    click.echo(f"durable       after about {plan.durable_seconds:.1f} s")
    predictions = {
        node: node_plan["predicted"] for node, node_plan in plan.nodes.items() if node_plan["predicted"]
    }
    rows = []
    shown, remarks = _notable_nodes(predictions)
    for node in shown:
        prediction = predictions[node]
        sizes = size_text(prediction["read_bytes"]), size_text(prediction["extra_memory_bytes"])
        pause = seconds_text(prediction["pause_seconds"])
        durable = f"{prediction['durable_seconds']:.1f} s"
        rows.append([node, str(prediction["processes"]), str(prediction["threads"]), pause, *sizes, durable])
    print_table(["NODE", "PROCESSES", "THREADS", "PAUSE", "TO READ", "EXTRA MEMORY", "DURABLE"], rows)
    findings = merge_lines(
        f"{_severity(finding):<13} {node}: {printable(str(finding))}"
        for node in plan.nodes
        for finding in merge_similar(plan.findings(node))
    )
    click.echo("\n".join([*remarks, *(findings or ["findings      none"])]))


def _notable_nodes(predictions: Mapping[str, PredictionJson]) -> tuple[list[str], list[str]]:
    """Return the nodes that get a row, and lines about the others. Up to `SPELLED_OUT` nodes all get one. Of
    a larger job, the rows are those of the most usual node and of the nodes that differ most.
    """
    if len(predictions) <= SPELLED_OUT:
        return list(predictions), []
    deviation = _deviation_by_node(predictions)
    typical_node, *others = sorted(deviation, key=deviation.__getitem__)
    differing = [node for node in reversed(others) if deviation[node] > _USUAL_DEVIATION]
    nodes_without_row = {
        f"similar to {typical_node}": [node for node in others if deviation[node] <= _USUAL_DEVIATION],
        "also different": differing[SPELLED_OUT:],
    }
    remarks = [
        f"{how}: {nodes_text(nodes)}; --json has each node"
        for how, nodes in nodes_without_row.items()
        if nodes
    ]
    return [typical_node, *differing[:SPELLED_OUT]], remarks


def _deviation_by_node(predictions: Mapping[str, PredictionJson]) -> dict[str, float]:
    """Return each node's largest relative distance from the median, over the main predicted figures."""
    deviation = dict.fromkeys(predictions, 0.0)
    for figure in ("processes", "pause_seconds", "read_bytes", "durable_seconds"):
        median = sorted(predicted[figure] for predicted in predictions.values())[len(predictions) // 2]
        for node, predicted in predictions.items():
            deviation[node] = max(deviation[node], abs(predicted[figure] - median) / (median or 1))
    return deviation


def gpu_lines(times: Mapping[str, float], *, kept: bool) -> Iterator[str]:
    """Yield a line with the time of each step in a GPU job's pause, such as quiescing NCCL and copying GPU
    memory to the host and back. Yield nothing if no GPU memory was copied.

    :param times: the moment at which each step ended, in seconds, by the keys of `label_by_step` below.
    :param kept: whether NCCL's communicators were kept, and not destroyed and recreated.
    """
    has_copied_gpu_memory = "held" in times
    if has_copied_gpu_memory:
        nccl_up = "to resume NCCL" if kept else "to bring NCCL up"
        label_by_step = {
            "cut": "to reach a common NCCL call",
            "down": "to finish the GPUs' work" if kept else "to take NCCL down",
            "locked": "to lock the GPUs",
            "held": "to copy GPU memory to the host",
            "shadowed": "frozen",
            "released": "to copy GPU memory back",
            "went": nccl_up if "released" in times else "to copy GPU memory back",
        }
        # A step begins where the one before it ends.
        durations = []
        begin = 0.0
        for step, step_label in label_by_step.items():
            if times.get(step):  # a stopped job's `went` is 0
                durations.append(f"{seconds_text(times[step] - begin)} {step_label}")
                begin = times[step]
        yield ", ".join(durations)


def print_report(report: TakeReport) -> None:
    if report.local:
        print_tree_report(
            replace(report.local, snapshot=report.snapshot), kept=report.communicators == "kept"
        )
    else:
        _print_cluster_report(report)
    if report.communicators:
        click.echo(printable(f"  NCCL's communicators: {report.communicators}"))
    if report.recoverable_seconds is not None:
        click.echo(f"  recoverable from the nodes' caches after {seconds_text(report.recoverable_seconds)}")


def _print_cluster_report(report: TakeReport) -> None:
    pause = "was stopped" if report.pause_seconds is None else f"paused {seconds_text(report.pause_seconds)}"
    nodes = "1 node" if len(report.nodes) == 1 else f"{len(report.nodes)} nodes"
    click.echo(f"{report.snapshot}: job {shown_name(report.job)} on {nodes} {pause}")
    slowest = max(report.node_times.values(), key=lambda times: max(times.values(), default=0.0))
    for line in gpu_lines(slowest, kept=report.communicators == "kept"):
        click.echo(f"  {line}")
    seen = size_text(report.pages["seen_bytes"])
    stored = size_text(report.pages["stored_bytes"])
    click.echo(f"  {seen} seen, {stored} stored; durable after {seconds_text(report.durable_seconds)}")


def print_tree_report(report: TreeTakeReport, *, kept: bool = False) -> None:
    if report.pause_seconds is None:
        click.echo(
            f"{report.snapshot}: job {shown_name(report.job)} was stopped after its snapshot was durable"
        )
    else:
        click.echo(
            f"{report.snapshot}: job {shown_name(report.job)} paused {seconds_text(report.pause_seconds)}"
        )
    for line in gpu_lines(report.times, kept=kept):
        click.echo(f"  {line}")
    stats = report.stats
    click.echo(
        f"  {size_text(stats.seen_bytes)} seen, {size_text(stats.zero_bytes)} zero, "
        f"{size_text(stats.new_bytes)} new, {size_text(stats.stored_bytes)} stored"
    )
    if report.collapsing:
        for line in collapse_lines(report.collapsing, planned=False):
            click.echo(f"  {line}")
    for line in compared_lines(report.compared()):
        click.echo(f"  {line}")
