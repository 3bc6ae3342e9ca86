"""`cw-snapshot repo stats`: show the repository's size and space savings."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.tables import print_table, size_text
from cw_snapshot.errors import ExitCode
from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.storage.catalog.owners import owner_text

if TYPE_CHECKING:
    from cw_snapshot.storage.maintenance.stats import RepositoryStats, SpaceUsage

_COUNTS = {
    EntryKind.SNAPSHOT: "{} snapshots of {} jobs",
    EntryKind.CHECKPOINT: "{} checkpoints under {} names",
    EntryKind.WEIGHTS: "{} versions of weights under {} names",
}


def _saved(before: int, after: int) -> str:
    saved_bytes = before - after
    share = saved_bytes / before if before else 0
    return f"{size_text(saved_bytes):>10}  {share:.0%}"


def _print(stats: RepositoryStats, *, large: bool) -> None:
    total = stats.total
    counts = []
    for kind, template in _COUNTS.items():
        usages = [usage for job, usage in stats.jobs.items() if stats.kinds[job] is kind]
        if usages:
            counts.append(template.format(sum(usage.snapshots for usage in usages), len(usages)))
    if not stats.jobs:
        counts.append(_COUNTS[EntryKind.SNAPSHOT].format(0, 0))
    click.echo(", ".join(counts) + (", in a large repository" if large else ""))
    tensor_kinds = set(stats.kinds.values()) - {EntryKind.SNAPSHOT}
    click.echo(
        f"{'memory and tensors' if tensor_kinds else 'memory of the jobs'}   {size_text(total.raw_bytes):>10}"
    )
    click.echo(f"- zero pages         {_saved(total.raw_bytes, total.data_bytes)}")
    click.echo(f"- common to ranks    {_saved(total.data_bytes, total.snapshot_bytes)}")
    click.echo(f"- in other snapshots {_saved(total.snapshot_bytes, total.unique_bytes)}")
    click.echo(f"- compression        {_saved(total.unique_bytes, total.stored_bytes)}")
    click.echo(f"stored               {size_text(total.stored_bytes):>10}")
    click.echo(f"garbage              {size_text(stats.garbage_bytes):>10}")
    click.echo(f"everything           {size_text(stats.object_bytes):>10}\n")
    if tensor_kinds:
        rows = [(job, stats.kinds[job].value, *_cells(usage)) for job, usage in stats.jobs.items()]
        print_table(("NAME", "KIND", "ENTRIES", "SIZE", "UNIQUE", "STORED"), rows)
    else:
        rows = [(job, *_cells(usage)) for job, usage in stats.jobs.items()]
        print_table(("JOB", "SNAPSHOTS", "MEMORY", "UNIQUE", "STORED"), rows)
    if len(stats.owners) > 1:
        click.echo()
        print_table(
            ("OWNER", "STORED"),
            [(owner_text(owner), size_text(size)) for owner, size in stats.owners.items()],
        )


def _cells(usage: SpaceUsage) -> tuple[str, ...]:
    sizes = (usage.raw_bytes, usage.unique_bytes, usage.stored_bytes)
    return (str(usage.snapshots), *map(size_text, sizes))


@command("stats", ExitCode.NOT_FOUND, ExitCode.INTEGRITY, ExitCode.UNREACHABLE)
@settings_options("repository", "threads")
def stats_command(context: CommandContext) -> int:
    """Show what the repository holds and where it saves space.

    Each percentage refers to what remains after the previous line. Data that several jobs share counts in
    each job's row. `repo prune` frees garbage; the data of snapshots in progress also counts as garbage. A
    keyframe or patch that several versions of weights share counts once. If the snapshots have several
    owners, a final table shows the totals by owner.

    \b
    cw-snapshot repo stats --repo /mnt/snapshots
    """
    from cw_snapshot.storage.maintenance.stats import measure_repository

    repository = context.repository()
    stats = measure_repository(repository, threads=context.settings.threads)
    document = {
        "large": repository.config.large,
        **asdict(stats.total),
        "object_bytes": stats.object_bytes,
        "garbage_bytes": stats.garbage_bytes,
        "jobs": [
            {"job": job, "kind": stats.kinds[job].value, **asdict(usage)} for job, usage in stats.jobs.items()
        ],
        "owners": [{"owner": owner, "stored_bytes": size} for owner, size in stats.owners.items()],
        "problems": [problem.message for problem in stats.problems],
    }
    context.answer("repo-stats", document, lambda: _print(stats, large=repository.config.large))
    for problem in stats.problems:
        note(f"not counted: {problem.message}")
    return int(ExitCode.INTEGRITY) if stats.problems else 0
