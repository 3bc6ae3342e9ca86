"""`cw-snapshot links`: the links that a job uses, whom it waits for, and a test of links."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from datetime import timedelta
from functools import partial
from typing import Any

import click
from click.core import ParameterSource

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.nodes_option import NodeNames
from cw_snapshot.cli.base.streams import nobody_reads
from cw_snapshot.cli.base.tables import print_table, size_text
from cw_snapshot.cli.links_report import print_test, verdict_lines
from cw_snapshot.coordinator.diagnostics.straggler_rules import Straggler, unknown
from cw_snapshot.coordinator.node.monitoring import nic_usage
from cw_snapshot.coordinator.node.monitoring.nic_usage import NicUse
from cw_snapshot.coordinator.settings import parse_duration
from cw_snapshot.errors import CwError, ExitCode, UsageError
from cw_snapshot.snapshot.native import net_plugin, profiler_plugin

_PERIOD = 1.0
_HEADS = ("NODE", "RANK", "PID", "NIC", "LANES UP", "SENT", "RECEIVED", "RATE", "RTT", "LOST", "LAST EVENT")
_NICS = "^docker,virbr"
_MODES = {"--test": ("nodes", "nics", "within", "factor"), "JOB": ("watch", "last")}
"""The options that belong to only one use of the command."""
_MEANINGS = {
    ExitCode.REFUSED: "the test does not fit into --within, or the nodes share no network",
    ExitCode.ABORTED: "an agent does not answer in time",
    ExitCode.NOT_FOUND: "no such job or node",
    ExitCode.WARNINGS: "--test found a slow link",
    ExitCode.FAILURES: "--test found a dead link",
}


def _seconds(text: str) -> float:
    return parse_duration(text, timedelta(days=1)).total_seconds()


_duration = partial(click.option, type=_seconds, metavar="DURATION", default="60s")


@command("links", *_MEANINGS, meanings=_MEANINGS)
@settings_options()
@click.option("--watch", "-w", is_flag=True, help="Refresh every second until interrupted.")
@_duration("--last", help="How far to look back for a slow rank, node or link (60s).")
@click.option("--plugin", is_flag=True, help="Only print where the plugin is, for NCCL_NET_PLUGIN.")
@click.option("--profiler", is_flag=True, help="Only print where the profiler is, for NCCL_PROFILER_PLUGIN.")
@click.option("--test", is_flag=True, help="Send between all pairs of NICs, and name the bad links.")
@click.option("--nodes", type=NodeNames(), help="The nodes to test.")
@click.option("--nics", metavar="NAMES", default=_NICS, help=f"The NICs to test, in NCCL's syntax ({_NICS}).")
@_duration("--within", help="The most time that the test may take (60s).")
@click.option("--factor", metavar="N", default=2.0, help="Name links N times slower than the others (2).")
@click.argument("job", required=False)
def links_command(
    context: CommandContext,
    watch: bool,
    last: float,
    plugin: bool,
    profiler: bool,
    test: bool,
    job: str | None,
    **how: Any,
) -> int:
    """Show the links of JOB, and the rank, node or link that it waits for. Or test links before a job starts.

    JOB must use our net plugin for NCCL (docs/guides/network.md), our profiler plugin
    (docs/guides/network.md), or both.
    --test needs only the agents, and saturates the links.
    """
    if sum((plugin or job is not None, profiler, test)) != 1:
        raise UsageError(what="name a job, or give one of --test, --plugin and --profiler")
    other = "JOB" if test else "--test"
    for name in _MODES[other]:
        if click.get_current_context().get_parameter_source(name) is ParameterSource.COMMANDLINE:
            raise UsageError(what=f"--{name} goes only with {other}")
    if test:
        return _test(context, **how)
    if plugin or job is None:
        path = str(net_plugin() if plugin else profiler_plugin())
        context.answer("links-plugin", {"path": path}, lambda: click.echo(path))
    else:
        _show(context, job, watch, last)
    return 0


def _test(context: CommandContext, nodes: list[str] | None, nics: str, within: float, factor: float) -> int:
    from cw_snapshot.coordinator.diagnostics.link_test import run_link_test

    if nodes is None or len(nodes) < 2:
        raise UsageError(what="--test needs at least two nodes: give --nodes A,B")
    if not factor > 1:
        raise UsageError(what="--factor must be more than 1")
    report = run_link_test(context.cluster(), nodes, nics, within, factor, note)
    for message in report.notes:
        note(message)
    context.emit("links-test", report.to_json(), lambda: print_test(report))
    return int(report.exit_code)


def _show(context: CommandContext, job: str, watch: bool, last: float) -> None:
    if watch and context.json:
        raise UsageError(what="--json is one document, and --watch has no end; give one of them")
    uses, silent = _query_links(context, job)
    if not watch:
        _print_notes(silent, uses)
        verdict = _find_straggler(context, job, last, silent)
        found = [use.to_json() for use in uses]
        document = {"job": job, "links": found, "silent": silent, "waits_for": verdict.to_json()}
        context.answer("links", document, lambda: _print(uses, {}, verdict))
        return
    asked = time.monotonic()
    rates: Mapping[tuple[str, int, str], float] = {}
    while True:
        verdict = _find_straggler(context, job, last, silent)
        click.clear()
        _print_notes(silent, uses)
        _print(uses, rates, verdict)
        sys.stdout.flush()
        if nobody_reads():
            return
        time.sleep(_PERIOD)
        before, since = uses, asked
        uses, silent = _query_links(context, job)
        asked = time.monotonic()
        rates = nic_usage.rates(before, uses, asked - since)


def _query_links(context: CommandContext, job: str) -> tuple[list[NicUse], list[str]]:
    """The links of all ranks, and why those of some are not known."""
    from cw_snapshot.coordinator.cluster.agents import ask_all

    cluster_job = context.store().on_nodes(job)
    processes: dict[str, list[dict[str, Any]]] = {}
    silent = []
    if cluster_job is None:
        processes["-"] = nic_usage.of_processes(context.store().running(job).root_pid)
    else:
        with context.cluster().connect(cluster_job.nodes) as clients:
            trees = dict(enumerate(cluster_job.nodes))
            answers = ask_all({tree: partial(clients[node].links, job, tree) for tree, node in trees.items()})
        for tree, answer in answers.items():
            if isinstance(answer, CwError):
                silent.append(answer.message)
            else:
                processes.setdefault(trees[tree], []).extend(answer)
        if len(silent) == len(trees):
            raise next(answer for answer in answers.values() if isinstance(answer, CwError))
    silent += [process["silent"] for found in processes.values() for process in found if "silent" in process]
    uses = [
        use for node, found in processes.items() for process in found for use in nic_usage.uses(node, process)
    ]
    return sorted(uses, key=lambda use: (use.rank is None, use.rank or 0, use.node, use.pid)), silent


def _find_straggler(context: CommandContext, job: str, seconds: float, silent: list[str]) -> Straggler:
    from cw_snapshot.coordinator.diagnostics.stragglers import recent_straggler, straggler_of
    from cw_snapshot.coordinator.node.monitoring import wait_times

    if silent:
        return unknown("a part of the job does not answer")
    if cluster_job := context.store().on_nodes(job):
        return recent_straggler(cluster_job, context.cluster(), seconds)
    return straggler_of([("-", wait_times.of_processes(context.store().running(job).root_pid, seconds))])


def _print_notes(silent: list[str], uses: list[NicUse]) -> None:
    for message in silent:
        note(message)
    if not uses and not silent:
        note("no process of this job uses the net plugin")


def _print(uses: list[NicUse], rates: Mapping[tuple[str, int, str], float], verdict: Straggler) -> None:
    rows = []
    for use in uses:
        rate = rates.get((use.node, use.pid, use.nic))
        event = f"{use.last_event}, {use.last_event_s} s ago" if use.last_event_s >= 0 else "-"
        rows.append(
            (
                use.node,
                "-" if use.rank is None else str(use.rank),
                str(use.pid),
                use.nic,
                f"{use.lanes_up}/{use.lanes}",
                size_text(use.sent),
                size_text(use.received),
                "-" if rate is None else f"{size_text(rate)}/s",
                f"{use.rtt_us / 1000:.2f} ms",
                str(use.failures),
                event,
            )
        )
    print_table(_HEADS, rows)
    click.echo("\n".join(["", *verdict_lines(verdict)]))
