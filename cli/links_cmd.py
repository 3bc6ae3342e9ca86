"""`cw-snapshot links`: the links that a job uses."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from functools import partial
from typing import Any

import click

from cw_snapshot.cli.command import Context, command, note, settings_options
from cw_snapshot.cli.streams import nobody_reads
from cw_snapshot.cli.tables import print_table, size_text
from cw_snapshot.coordinator.node import links
from cw_snapshot.coordinator.node.links import NicUse
from cw_snapshot.errors import CwError, ExitCode, UsageError
from cw_snapshot.snapshot.native import net_plugin

_PERIOD = 1.0
_HEADS = ("NODE", "RANK", "PID", "NIC", "LANES UP", "SENT", "RECEIVED", "RATE", "RTT", "LOST", "LAST EVENT")


@command("links", ExitCode.NOT_FOUND)
@settings_options()
@click.option("--watch", "-w", is_flag=True, help="Refresh every second until interrupted.")
@click.option("--plugin", is_flag=True, help="Only print where the plugin is, for NCCL_NET_PLUGIN.")
@click.argument("job", required=False)
def links_command(context: Context, watch: bool, plugin: bool, job: str | None) -> None:
    """Show the links that the ranks of JOB use, and which of them were lost.

    Covers processes that use our net plugin for NCCL (docs/links.md).
    """
    if plugin:
        path = str(net_plugin())
        context.answer("links-plugin", {"path": path}, lambda: click.echo(path))
        return
    if job is None:
        raise UsageError(what="name a job, or give --plugin")
    if watch and context.json:
        raise UsageError(what="--json is one document, and --watch has no end; give one of them")
    uses, silent = _ask(context, job)
    if not watch:
        _tell(silent, uses)
        document = {"job": job, "links": [use.to_json() for use in uses], "silent": silent}
        context.answer("links", document, lambda: _print(uses, {}))
        return
    asked = time.monotonic()
    rates: Mapping[tuple[str, int, str], float] = {}
    while True:
        click.clear()
        _tell(silent, uses)
        _print(uses, rates)
        sys.stdout.flush()
        if nobody_reads():
            return
        time.sleep(_PERIOD)
        before, since = uses, asked
        uses, silent = _ask(context, job)
        asked = time.monotonic()
        rates = links.rates(before, uses, asked - since)


def _ask(context: Context, job: str) -> tuple[list[NicUse], list[str]]:
    """The links of all ranks, and why those of some are not known."""
    from cw_snapshot.coordinator.lead.cluster import ask_all

    cluster_job = context.store().on_nodes(job)
    processes: dict[str, list[dict[str, Any]]] = {}
    silent = []
    if cluster_job is None:
        processes["-"] = links.of_processes(context.store().running(job).root_pid)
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
        use for node, found in processes.items() for process in found for use in links.uses(node, process)
    ]
    return sorted(uses, key=lambda use: (use.rank is None, use.rank or 0, use.node, use.pid)), silent


def _tell(silent: list[str], uses: list[NicUse]) -> None:
    for message in silent:
        note(message)
    if not uses and not silent:
        note("no process of this job uses the net plugin")


def _print(uses: list[NicUse], rates: Mapping[tuple[str, int, str], float]) -> None:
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
