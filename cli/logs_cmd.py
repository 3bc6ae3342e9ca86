"""`cw-snapshot logs`: show a job's output."""

from __future__ import annotations

import codecs
import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import cache, partial

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.streams import CommandOutput, nobody_reads
from cw_snapshot.coordinator.node.jobs.logs import (
    LinePrefixer,
    LogBlock,
    ReadLog,
    follow,
    read_log,
    read_to_present_end,
)
from cw_snapshot.coordinator.operations.placement import participant_names
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.errors import CwError, ExitCode, UsageError

_POLL = timedelta(milliseconds=200)


@command(
    "logs",
    ExitCode.NOT_FOUND,
    ExitCode.ABORTED,
    meanings={ExitCode.ABORTED: "interrupted, the job runs on; or a node does not answer"},
)
@settings_options()
@click.option("--follow", "-f", "following", is_flag=True, help="Follow the output until the job ends.")
@click.option("--tail", type=click.IntRange(min=0), metavar="N", help="Begin with the last N lines.")
@click.option(
    "--node", "nodes", multiple=True, metavar="NODE", help="Only what ran on this node; may be repeated."
)
@click.argument("job")
def logs_command(
    context: CommandContext, following: bool, tail: int | None, nodes: tuple[str, ...], job: str
) -> None:
    """Print the stdout and stderr of JOB.

    For a job on several nodes, each line starts with its node's name. With -f, lines appear as they arrive;
    otherwise node by node.
    """
    if following and context.json:
        raise UsageError(what="--json is one document, and --follow has no end; give one of them")
    store = context.store()
    known = store.on_nodes(job)
    if known is not None:
        with _reads_of(context, known, nodes) as reads:
            _print(context, job, reads, following=following, tail=tail)
        return
    if nodes:
        raise UsageError(what=f"{job} is not a job on several nodes; omit --node")
    store.find(job)
    _print(context, job, {"": partial(read_log, store, job)}, following=following, tail=tail)


def follow_output(context: CommandContext, job: str, begin: int | None) -> None:
    """Print a job's output until it ends.

    :param begin: offset in its log; None, for a job on several nodes: where their logs end now.
    """
    store = context.store()
    known = store.on_nodes(job)
    if known is not None:
        with _reads_of(context, known, ()) as reads:
            _print(context, job, reads, following=True, tail=0 if begin is None else None)
        return

    def read(offset: int, tail: int | None) -> LogBlock:
        return read_log(store, job, max(offset, begin or 0), tail)

    _print(context, job, {"": read}, following=True, tail=None)


@contextmanager
def _reads_of(context: CommandContext, job: ClusterJob, nodes: Sequence[str]) -> Iterator[dict[str, ReadLog]]:
    strangers = set(nodes) - set(job.nodes)
    if strangers:
        raise UsageError(
            what=f"job {job.id} runs on {', '.join(job.nodes)}, not on {', '.join(sorted(strangers))}"
        )
    names = participant_names(job.nodes)
    wanted = [tree for tree, node in enumerate(job.nodes) if not nodes or node in nodes]
    from cw_snapshot.coordinator.cluster.interrupted_migration import current_record

    cluster, jobs = context.cluster(), context.store().cluster
    with ExitStack() as stack:
        client = cache(lambda node: stack.enter_context(cluster.connect([node]))[node])

        def node_of(tree: int) -> str:
            now = current_record(jobs, job, cluster)
            return (now if now.incarnation == job.incarnation else job).nodes[tree]

        def read(tree: int, offset: int, tail: int | None) -> LogBlock:
            node = node_of(tree)
            block: LogBlock = client(node).log(job.id, tree, offset, tail)
            return replace(block, ended=block.ended and node_of(tree) == node)  # it may only have moved

        yield {names[tree]: partial(read, tree) for tree in wanted}


def _print(
    context: CommandContext, job: str, reads: Mapping[str, ReadLog], *, following: bool, tail: int | None
) -> None:
    if context.json:
        _emit(job, reads, tail)
        return
    prefixer = LinePrefixer(reads) if len(reads) > 1 else None

    def write(name: str, data: bytes) -> None:
        sys.stdout.buffer.write(prefixer.lines(name, data) if prefixer else data)

    failed: list[CwError] = []
    if following:
        for name, data in follow(reads, tail, _POLL, note):
            write(name, data)
            sys.stdout.buffer.flush()
            if nobody_reads():
                return
    else:
        for name, read in reads.items():
            try:
                for block in read_to_present_end(read, tail):
                    write(name, block.data)
                    if nobody_reads():
                        return
            except CwError as error:
                failed.append(error)
    if prefixer:
        sys.stdout.buffer.write(prefixer.end())
    if failed:
        sys.stdout.buffer.flush()
        failed[0].evidence += [error.message for error in failed[1:]]
        raise failed[0]


def _emit(job: str, reads: Mapping[str, ReadLog], tail: int | None) -> None:
    """Print the document block by block: a log may be larger than our memory."""
    paths = {name: read(0, 0).path for name, read in reads.items()}  # an error now is the only document
    write, begun = sys.stdout.write, False
    write(f'{{"schema": "cw-snapshot/logs/1", "job": {json.dumps(job)}, ')
    write("" if "" in reads else '"trees": [')
    try:
        for name, read in reads.items():
            write(f'{"}, " if begun else ""}{{"node": {json.dumps(name)}, ' if name else "")
            begun = True
            write(f'"path": {json.dumps(paths[name])}, "output": "')
            try:
                blocks = (block.data for block in read_to_present_end(read, tail))
                for text in codecs.iterdecode(blocks, "utf-8", "replace"):
                    write(json.dumps(text)[1:-1])
                    if nobody_reads():
                        return
            finally:
                write('"')
    except CwError as error:
        write(f', "cut_short": {json.dumps(error.message)}')
        if (output := click.get_current_context().find_object(CommandOutput)) is not None:
            output.as_json = False  # no second document
        raise
    finally:
        write("}\n" if "" in reads else "}]}\n")
