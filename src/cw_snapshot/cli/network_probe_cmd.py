"""`cw-snapshot network probe`: name the faulty link between two switches, or clear the network."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from statistics import median
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options, warn
from cw_snapshot.cli.base.nodes_option import NodeNames
from cw_snapshot.cli.base.parameters import parse_seconds
from cw_snapshot.cli.base.tables import printable, truncate
from cw_snapshot.coordinator.host.signals import interruptible
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.errors import ExitCode, UsageError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.fabric.verdict import FabricLink, NetworkVerdict

NICS = "^docker,virbr"
# The limits of --for, in seconds.
_SHORTEST = 3
_LONGEST = 3600
_MAX_SHOWN = 5
_MEANINGS = {
    ExitCode.OK: "the network is clear",
    ExitCode.REFUSED: "the nodes have no NICs that could probe each other",
    ExitCode.ABORTED: (
        "interrupted, or fewer than two agents answer; with --off, an agent could not be told to stop"
    ),
    ExitCode.NOT_FOUND: "no such node",
    ExitCode.WARNINGS: "the verdict is unsure; with --always, a node or NIC is left out",
    ExitCode.FAILURES: "a link is faulty",
}

dscp_option = click.option(
    "--dscp",
    type=click.IntRange(0, 63),
    metavar="N",
    help="The DSCP of the job, so that probes use the same switch queues as the job (default: a quarter of "
    "NCCL_IB_TC, or 0).",
)


def choose_dscp(given: int | None) -> int:
    """Return --dscp, or else the DSCP of the traffic class that NCCL is told to use here."""
    if given is not None:
        return given
    text = os.getenv("NCCL_IB_TC", "").strip()
    if not text:
        return 0
    try:
        traffic_class = max(int(text, 0), 0)
        return (traffic_class >> 2) & 63  # the DSCP is the upper six bits of that byte
    except ValueError:
        raise UsageError(what=f"NCCL_IB_TC is {text!r}, which is not a number: give --dscp") from None


@command("probe", *(code for code in _MEANINGS if code is not ExitCode.OK), meanings=_MEANINGS)
@settings_options("cluster")
@click.option(
    "--nodes", type=NodeNames(), help="The nodes to probe between (default: all nodes of the cluster)."
)
@click.option(
    "--nics",
    metavar="NAMES",
    default=NICS,
    help=f"The NICs to probe, in NCCL's syntax (default: all but {NICS[1:]}).",
)
@click.option(
    "--for",
    "seconds",
    type=parse_seconds,
    metavar="DURATION",
    default="30s",
    help="How long to probe, 3s to 1h (default: 30s).",
)
@dscp_option
@click.option("--always", is_flag=True, help="Tell the agents to probe continuously, and return at once.")
@click.option("--off", is_flag=True, help="Tell all agents to stop the probing that --always started.")
def probe_command(
    context: CommandContext,
    nodes: list[str] | None,
    nics: str,
    seconds: float,
    dscp: int | None,
    always: bool,
    off: bool,
) -> int:
    """Send small probes between the nodes' NICs, and identify the link that loses or delays them.

    The verdict is a faulty link with its evidence, "unsure" with the candidates, or "clear" with the links
    seen and a bound on their loss. Probes use less than 1 Mbit/s on a NIC with an MTU of 1500, so jobs can
    run at the same time. Agents in Kubernetes pods see only the pods' network.

    With --always, the verdict is used by `links JOB`, by the status page, and by the policy runner and its
    metrics.

    \b
    cw-snapshot network probe --nodes n1,n2,n3,n4 --nics eth --for 30s
    """
    from cw_snapshot.coordinator.diagnostics.fabric import run

    source = click.get_current_context().get_parameter_source
    typed_options = {
        name
        for name in ("nodes", "nics", "seconds", "dscp", "always")
        if source(name) is ParameterSource.COMMANDLINE
    }
    if off and typed_options:
        raise UsageError(what="--off takes no other option")
    if always and "seconds" in typed_options:
        raise UsageError(what="--always has no end: leave out --for")
    if not _SHORTEST <= seconds <= _LONGEST:
        raise UsageError(what=f"--for must be {_SHORTEST}s to 1h; to probe for longer, give --always")

    cluster_nodes = list(context.cluster().nodes)
    if off:
        errors = run.turn_off(context.settings, cluster_nodes)
        for error in errors.values():
            warn(f"a node may still be probing. {error.message}")
        document = {"always": False, "left_out": {node: error.message for node, error in errors.items()}}
        context.emit(
            "network-probe-always",
            document,
            lambda: click.echo("probing is off on the other nodes" if errors else "probing is off"),
        )
        return int(ExitCode.ABORTED if errors else ExitCode.OK)

    chosen_nodes = list(dict.fromkeys(nodes or cluster_nodes))
    if len(chosen_nodes) < 2:
        raise UsageError(what="probes need at least two nodes: give --nodes A,B")
    if always:
        started, left_out = run.turn_on(context.settings, chosen_nodes, nics, choose_dscp(dscp))
        for name, why in left_out.items():
            warn(f"{name} is left out: {why}")
        document = {"always": True, "left_out": left_out}
        context.emit("network-probe-always", document, lambda: click.echo(f"{started}, from now on"))
        return int(ExitCode.WARNINGS if left_out else ExitCode.OK)

    def announce(line: str) -> None:
        note(f"{line}, for {seconds:g} s")

    with (
        interruptible(),
        run.probing(context.settings, chosen_nodes, nics, choose_dscp(dscp), seconds, announce) as probes,
    ):
        for text in merge_lines(probes.notes):
            warn(text)
        time.sleep(seconds)
        verdict = probes.verdict(required=chosen_nodes)
    lines = [*delay_lines(verdict), *verdict_lines(verdict)]
    context.emit("network-probe", verdict.to_json(), lambda: click.echo("\n".join(lines)))
    return int(verdict.exit_code)


def delay_lines(verdict: NetworkVerdict) -> Iterator[str]:
    if verdict.delays:
        worst = max(verdict.delays, key=lambda delay: delay.delay_us)
        median_delay = median(delay.delay_us for delay in verdict.delays)
        median_error = median(delay.error_us for delay in verdict.delays)
        yield printable(
            f"one-way delay: {median_delay:.1f} ± {median_error:.1f} µs (median); "
            f"the longest is {worst.delay_us:.1f} ± {worst.error_us:.1f} µs, {worst.source} -> {worst.target}"
        )


def verdict_lines(verdict: NetworkVerdict) -> list[str]:
    """Return the lines about the probes: first what they could not judge, then their verdict."""
    return [line for lines in verdict_lines_by_state(verdict).values() for line in lines]


def verdict_lines_by_state(verdict: NetworkVerdict) -> dict[str, list[str]]:
    """Return those lines by what they report: `unseen`, `unsure`, `faulty` and `clear`."""
    unseen = [
        f"routes in {network} could not be traced, so a fault there can be narrowed down only to a NIC: {why}"
        for network, why in verdict.untraced.items()
    ]
    unseen += [
        f"left out: {name}: {why}"
        for name, why in list(verdict.silent.items())[:_MAX_SHOWN]
        if all(doubt.left_out != name for doubt in verdict.doubts)
    ]
    if verdict.not_probed:
        unseen.append(verdict.not_probed)
    if verdict.unknown:
        unseen.append(
            f"links not judged, because too few probes cross them (are these links up, and in the routes?): "
            f"{_listed(verdict.unknown)}"
        )
    unsure = []
    for doubt in verdict.doubts:
        unsure.append(f"unsure: {doubt.evidence}")
        if doubt.candidates:  # all of them: the faulty one may be the last
            unsure.append(f"  candidates: {', '.join(link.with_port for link in doubt.candidates)}")
    faulty = [f"faulty link {fault.link.with_port}: {fault.evidence}" for fault in verdict.faults]
    clear = []
    if verdict.state == "clear":
        clear.append(
            f"{verdict.subject} is clear: {verdict.seen} of {verdict.seen + verdict.unknown_count} links "
            f"seen in {verdict.seconds:.0f} s, {verdict.least_probes:,} probes or more each; "
            f"loss under {100 * verdict.loss_bound:.2g} %"
        )
    by_state = {"unseen": unseen, "unsure": unsure, "faulty": faulty, "clear": clear}
    return {state: [printable(truncate(line, 400)) for line in lines] for state, lines in by_state.items()}


def _listed(links: list[FabricLink]) -> str:
    shown = ", ".join(link.with_port for link in links[:_MAX_SHOWN])
    return f"{shown}, …" if len(links) > _MAX_SHOWN else shown
