"""`cw-snapshot show`: show what is in a snapshot."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import nullcontext
from typing import TYPE_CHECKING

import click

from cw_snapshot.cli.base.command import CommandContext, command, settings_options
from cw_snapshot.cli.base.job_names import find_snapshot
from cw_snapshot.cli.base.shown_names import shown_name
from cw_snapshot.cli.base.tables import printable, size_text, truncate
from cw_snapshot.cli.base.take_output import compared_lines
from cw_snapshot.cli.list_cmd import describe
from cw_snapshot.coordinator.host.redaction import HIDDEN, Redactor
from cw_snapshot.coordinator.node.gpu import choice
from cw_snapshot.coordinator.node.jobs.secret_variables import NET_KEY
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.schedulers.host_lists import SPELLED_OUT, nodes_text
from cw_snapshot.errors import ExitCode
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of, tensor_summary

if TYPE_CHECKING:
    from cw_snapshot.coordinator.admin.status.tree_document import ShownProcess, ShownTree
    from cw_snapshot.storage.format.commit import Commit

_LONGEST_COMMAND = 100


def _print_process(process: ShownProcess, children: Mapping[int, list[ShownProcess]], indent: str) -> None:
    memory = process["memory"]
    if process.get("zombie"):
        click.echo(f"{indent}{process['pid']} (zombie)")
        return
    words = " ".join(process.get("cmdline", [])) or process.get("comm", "?")
    words = printable(truncate(words, _LONGEST_COMMAND))
    family_bytes = process.get("family_bytes", 0)
    shared = f", {size_text(family_bytes)} of it shared with its parent or children" if family_bytes else ""
    click.echo(
        f"{indent}{process['pid']} {words}  [{size_text(memory['data_bytes'] + family_bytes)}{shared}, "
        f"{process.get('threads', '?')} threads, uid {process.get('uid', '?')}]"
    )
    for child in children.get(process["pid"], []):
        _print_process(child, children, indent + "  ")


def _print_tree(node: str, tree: ShownTree, *, environment: bool) -> None:
    platform = tree["platform"]
    click.echo(f"\nnode {node}: kernel {platform['kernel']}, criu {platform['criu']}")
    if tree.get("communicators"):
        click.echo(printable(f"NCCL's communicators: {tree['communicators']}"))
    click.echo("processes")
    children: dict[int, list[ShownProcess]] = {}
    for process in tree["processes"]:
        children.setdefault(process["parent"], []).append(process)
    _print_process(tree["processes"][0], children, "  ")
    if environment:
        click.echo("environment of the root")
        for variable in tree["processes"][0]["environment"]:
            click.echo(f"  {printable(variable)}")

    changes = tree.get("changes")
    if changes:
        size = changes["bytes"] + sum(changes.get("streams", {}).values())
        click.echo(f"the container's own files: {changes['entries']} names, {size_text(size)}")
    stored_paths = changes["held"] if changes else ()
    written = [file for file in tree["files"] if file["flags"] & (os.O_WRONLY | os.O_RDWR)]
    click.echo(f"files: {len(tree['files'])} open or mapped, {len(written)} for writing")
    for file in written:
        mode = "append" if file["flags"] & os.O_APPEND else "write"
        carried = ", stored in the snapshot" if file["carried"] or file["path"] in stored_paths else ""
        click.echo(f"  {printable(file['path'])}  [{mode}, {size_text(file['size'])}{carried}]")

    click.echo(f"sockets: {len(tree['sockets'])}")
    for socket in tree["sockets"]:
        if socket["kind"] != "unix":
            peer = f" -> {socket['remote']}" if socket["remote"] else ""
            click.echo(printable(f"  {socket['kind']} {socket['state']} {socket['local']}{peer}".rstrip()))


def _print_trees(trees: Mapping[str, ShownTree], groups: list[list[str]], *, environment: bool) -> None:
    """Print the first tree of each of the first groups, and name the others."""
    for first, *others in groups[:SPELLED_OUT]:
        _print_tree(first, trees[first], environment=environment)
        if others:
            click.echo(f"the same kernel, criu and programs: {nodes_text(others)}; --json has each tree")
    rest = [node for group in groups[SPELLED_OUT:] for node in group]
    if rest:
        click.echo(f"\nother nodes: {nodes_text(rest)}; --json has each tree")


def _hide_net_key(tree: ShownTree) -> None:
    """Hide the secret key of our NCCL net plugin in each process's environment, even with --secrets: nobody
    needs to read it, and the job may still be running.
    """
    for process in tree["processes"]:
        for index, variable in enumerate(process.get("environment", [])):
            if variable.startswith(f"{NET_KEY}="):
                process["environment"][index] = f"{NET_KEY}={HIDDEN}"


def _show_tensors(context: CommandContext, commit: Commit, *, pinned: bool, marked: bool) -> None:
    summary = tensor_summary(commit)

    def text() -> None:
        label = f", label {summary['label']}" if summary.get("label") else ""
        click.echo(printable(f"{commit.snapshot} of {commit.job}: {kind_of(commit).phrase}{label}"))
        click.echo(
            f"written {commit.created:%Y-%m-%d %H:%M:%S} UTC"
            + printable(f" by {summary.get('ranks', '?')} ranks of {summary.get('owner', '?')}")
            + (", pinned" if pinned else "")
            + (", marked as bad: it is damaged" if marked else "")
        )
        size = size_text(summary.get("tensor_bytes", 0))
        stored = size_text(summary.get("stored_bytes", 0))
        click.echo(
            printable(f"{summary.get('tensors', '?')} tensors, {size}; it added {stored} to the repository")
        )

    context.answer("show", {**describe(commit, pinned=pinned, marked=marked), "trees": {}}, text)


@command("show", ExitCode.NOT_FOUND, ExitCode.INTEGRITY, ExitCode.UNREACHABLE)
@settings_options("repository")
@click.option("--environment", is_flag=True, help="Also show the environment of the job's root process.")
@click.option("--secrets", is_flag=True, help="Also show values that look secret.")
@click.argument("snapshot", metavar="SNAP")
def show_command(context: CommandContext, environment: bool, secrets: bool, snapshot: str) -> None:
    """Show what is in SNAP: processes, memory, files and sockets.

    Values that look secret in environments and command lines are hidden. For a checkpoint or a version of
    weights, the command shows the label and the sizes.

    \b
    cw-snapshot show 370007
    cw-snapshot show latest:llama
    """
    from cw_snapshot.coordinator.admin.status.tree_document import alike_trees, tree_documents
    from cw_snapshot.coordinator.protocol.messages.summary import job_of, summary_of
    from cw_snapshot.storage.catalog.bad_marks import bad_snapshots
    from cw_snapshot.storage.catalog.pins import is_pinned

    repository = context.repository()
    commit = repository.read_commit(find_snapshot(context, repository, snapshot))
    pinned = is_pinned(repository, commit.ref)
    marked = commit.ref in bad_snapshots(repository, commit.job)
    if kind_of(commit) is not EntryKind.SNAPSHOT:
        _show_tensors(context, commit, pinned=pinned, marked=marked)
        return
    with (
        audit.on_repository(context.settings, "reveal", repository, commit.ref) if secrets else nullcontext()
    ):
        redactor = None if secrets else Redactor()
        # Of a large job, the text has only one tree of each kind.
        is_abridged = len(commit.nodes) > SPELLED_OUT and not context.json
        groups = alike_trees(repository, commit, redactor) if is_abridged else []
        needs_all = context.wants_document or not is_abridged
        printed = {group[0] for group in groups[:SPELLED_OUT]}
        trees = tree_documents(repository, commit, redactor, None if needs_all else printed)
    for document in trees.values():
        _hide_net_key(document)
    labels = job_of(summary_of(commit)).get("labels", {})

    def text() -> None:
        click.echo(f"{commit.snapshot} of job {shown_name(commit.job)}, incarnation {commit.incarnation}")
        click.echo(
            f"taken {commit.created:%Y-%m-%d %H:%M:%S} UTC"
            + (f", named {commit.name}" if commit.name else "")
            + (", pinned" if pinned else "")
            + (", marked as bad: it is damaged, or could not be restored" if marked else "")
        )
        for line in compared_lines(summary_of(commit).get("take", {}).get("compared", {})):
            click.echo(line)
        for line in choice.describe(shown_name(commit.job), labels):
            click.echo(printable(line))
        _print_trees(trees, groups or [[name] for name in trees], environment=environment)

    description = describe(commit, pinned=pinned, marked=marked)
    context.answer("show", {**description, "gpu": choice.to_json(labels), "trees": trees}, text)
