"""`cw-snapshot rm`: delete snapshots."""

from __future__ import annotations

import click

from cw_snapshot.cli.command import Context, command, settings_options
from cw_snapshot.errors import CwError, ExitCode, UsageError
from cw_snapshot.storage.errors import SnapshotPinnedError


@command(
    "rm",
    ExitCode.REFUSED,
    ExitCode.NOT_FOUND,
    ExitCode.INTEGRITY,
    ExitCode.UNREACHABLE,
    meanings={ExitCode.REFUSED: "a snapshot is pinned; none was deleted"},
)
@settings_options("repository")
@click.option("--force", is_flag=True, help="Also delete pinned snapshots.")
@click.argument("snapshots", nargs=-1, required=True, metavar="SNAP...")
def rm_command(context: Context, force: bool, snapshots: tuple[str, ...]) -> None:
    """Delete snapshots. SNAP is an id, a unique prefix of one, a name, or latest:JOB.

    All names are resolved before anything is deleted. The data stays in the repository until `repo prune`
    frees it.
    """
    from cw_snapshot.coordinator.lead.drafts import Drafts
    from cw_snapshot.storage.pins import list_pins, unpin

    repository = context.repository()
    names: list[str] = []
    drafts = Drafts(context.settings)
    found = {token: drafts.find(repository, token) for token in snapshots}
    for token, ref in found.items():
        if token.startswith("latest:") and (last := repository.history_for(token)[-1]) != ref:
            raise UsageError(
                what=f"{token} is {ref.snapshot}, the newest good one, and not {last.snapshot}: name the "
                "one to delete by its id"
            )
    refs = list(dict.fromkeys(found.values()))
    pinned = list_pins(repository)
    if not force and (kept := [f"{ref.job}/{ref.snapshot}" for ref in refs if ref in pinned]):
        raise SnapshotPinnedError(count=len(kept), evidence=kept)
    for ref in refs:
        try:
            drafts.delete(repository, ref)
            if ref in pinned:
                unpin(repository, ref)
        except CwError as error:
            error.evidence += [f"deleted before: {name}" for name in names]
            raise
        names.append(f"{ref.job}/{ref.snapshot}")
    context.emit("rm", {"deleted": names}, lambda: click.echo("\n".join(f"deleted {n}" for n in names)))
