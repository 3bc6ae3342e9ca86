"""`cw-snapshot repo verify`: check that all snapshots can be read back."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from cw_snapshot.cli.base.command import CommandContext, command, settings_options
from cw_snapshot.cli.base.tables import size_text
from cw_snapshot.cli.verify_cmd import parse_share, print_problems, random_seed
from cw_snapshot.coordinator.records import audit
from cw_snapshot.errors import ExitCode, UsageError

if TYPE_CHECKING:
    from cw_snapshot.storage.maintenance.verify_repository import RepositoryVerifyResult


def _print(result: RepositoryVerifyResult, *, marked: bool, everything: bool) -> None:
    for ref in result.damaged:
        click.echo(f"{ref.job}/{ref.snapshot} is DAMAGED")
    click.echo(f"{len(result.sound)} of {len(result.sound) + len(result.damaged)} snapshots are sound")
    click.echo(
        f"  {result.packs} packs, {result.chunks} chunks; "
        f"{result.chunks_read} chunks read back ({size_text(result.bytes_read)})"
    )
    print_problems(result.problems, marked=marked, everything=everything)


@command("verify", ExitCode.NOT_FOUND, ExitCode.INTEGRITY, ExitCode.UNREACHABLE)
@settings_options("repository", "threads", "cluster")
@click.option("--read-data", is_flag=True, help="Read back every chunk and compare it with its hash.")
@click.option("--sample", metavar="SHARE", help="Read back this share of the chunks, such as 5%.")
@click.option(
    "--seed",
    type=click.IntRange(min=0),
    help="The same seed selects the same chunks (default: random).",
)
@click.option(
    "--mark",
    is_flag=True,
    help="Mark damaged snapshots, and make new snapshots store the data of damaged packs again.",
)
def verify_command(
    context: CommandContext, read_data: bool, sample: str | None, seed: int | None, mark: bool
) -> int:
    """Check that all data the snapshots need exists, and that packs and indexes agree.

    Only --read-data and --sample read chunks back. They read each chunk once, however many snapshots share
    it. The output lists every problem and the snapshots it affects. `verify SNAP` checks one snapshot.

    With --mark, resume-or-run and retention stop relying on damaged snapshots, and new snapshots stop relying
    on damaged packs. A new snapshot that stores the same pages again also repairs older snapshots; `verify
    SNAP --mark` then clears the mark.

    \b
    cw-snapshot repo verify --sample 5%
    cw-snapshot repo verify --read-data --mark
    """
    from cw_snapshot.coordinator.cluster.caches.snapshots import CachedSnapshots
    from cw_snapshot.storage.catalog.bad_marks import mark_bad, quarantine_packs
    from cw_snapshot.storage.maintenance.verify_repository import verify_repository

    if read_data and sample is not None:
        raise UsageError(what="--read-data reads everything and --sample only a part: give one of them")
    if read_data:
        share = 1.0
    elif sample is not None:
        share = parse_share(sample)
    else:
        share = 0.0
    repository = context.repository()
    result = verify_repository(
        repository,
        threads=context.settings.threads,
        share=share,
        seed=random_seed() if seed is None else seed,
    )
    if mark:
        with audit.on_repository(context.settings, "mark", repository):
            quarantine_packs(repository, result.problems)
            for ref in result.lost:
                mark_bad(repository, ref)
            if result.lost:
                CachedSnapshots(context.settings).forget(repository, result.lost)
    document = {
        "ok": not result.problems,
        "sound": [f"{ref.job}/{ref.snapshot}" for ref in result.sound],
        "damaged": [f"{ref.job}/{ref.snapshot}" for ref in result.damaged],
        "packs": result.packs,
        "chunks": result.chunks,
        "chunks_read": result.chunks_read,
        "bytes_read": result.bytes_read,
        "problems": [problem.message for problem in result.problems],
    }
    context.emit("repo-verify", document, lambda: _print(result, marked=mark, everything=share == 1))
    return int(ExitCode.INTEGRITY) if result.problems else 0
