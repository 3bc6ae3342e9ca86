"""`cw-snapshot repo init`: create a repository."""

from __future__ import annotations

import click

from cw_snapshot.cli.base.command import (
    CommandContext,
    command,
    note,
    settings_options,
    warn,
    warn_if_no_conditional_writes,
)
from cw_snapshot.cli.base.passphrases import ask_new_passphrase
from cw_snapshot.coordinator.config.settings import parse_size
from cw_snapshot.coordinator.records import audit
from cw_snapshot.errors import ExitCode, UsageError


@command(
    "init",
    ExitCode.NOT_FOUND,
    ExitCode.UNREACHABLE,
    meanings={ExitCode.NOT_FOUND: "no such bucket; this command never creates a bucket"},
)
@settings_options("repository")
@click.option("--encrypt", is_flag=True, help="Encrypt all stored data; needs a passphrase or a key file.")
@click.option(
    "--chunk-size",
    metavar="SIZE",
    help="The average size of the chunks in which data is deduplicated: a power of two from 4KiB to 1MiB. "
    "[default: 128KiB, and 1MiB for processes and files of 4GiB or more]",
)
@click.option(
    "--large",
    is_flag=True,
    help="Use this if more than about 30 nodes are snapshotted regularly: prunes work folder by folder and "
    "can run on the agents, and large processes get large packs. All machines that use the repository need "
    "this release.",
)
def init_command(context: CommandContext, encrypt: bool, chunk_size: str | None, large: bool) -> None:
    """Create an empty repository. `take` never creates one.

    With --encrypt, the passphrase or key file you give, or both, become the first keys. If you give neither,
    the command prompts for a passphrase. If you lose all keys, you lose all snapshots.

    An ordinary user can create a repository with --repo, for checkpoints and weights, and use `list`, `show`,
    `verify`, `rm`, `pin`, `unpin` and all `repo` commands on it.

    \b
    cw-snapshot repo init --repo /mnt/snapshots
    cw-snapshot repo init --repo s3://bucket/snapshots --encrypt
    """
    from cw_snapshot.coordinator.config.open_repository import configured_keys, repository_url
    from cw_snapshot.storage.backends.urls import open_backend
    from cw_snapshot.storage.catalog.repository import Repository
    from cw_snapshot.storage.format.chunker import new_chunker

    try:
        chunker = new_chunker(None if chunk_size is None else parse_size(chunk_size))
    except ValueError as error:
        what = f"--chunk-size must be a power of two from 4KiB to 1MiB, such as 256KiB, not {chunk_size}"
        raise UsageError(what=what) from error
    context.require_repository_rights()
    url = repository_url(context.settings)
    keys = configured_keys(context.settings)
    if keys and not encrypt:
        raise UsageError(what="a passphrase or key file is given, but not --encrypt: give both, or neither")
    if encrypt and not keys:
        keys = [ask_new_passphrase("--passphrase-file or --key-file")]

    backend = open_backend(url, create=True)
    options = {"encrypt": encrypt, "large": large}
    with audit.action(context.settings, "init", repository=backend.location, options=options):
        repository = Repository.init(backend, chunker=chunker, keys=keys, large=large)
    document = {
        "repository": url,
        "id": repository.config.repository_id,
        "encrypted": encrypt,
        "large": large,
    }
    what = "large repository" if large else "repository"
    context.emit("repo-init", document, lambda: click.echo(f"created {what} {url}"))
    if encrypt:
        note("Back up the passphrase or key file: without a key, nothing in the repository can be read.")
        for path in (context.settings.key_file, context.settings.passphrase_file):
            if path is not None and path.stat().st_mode & 0o077:
                warn(f"others can read {path}; fix: chmod 600 {path}")
    elif not context.own_repository:  # a user can't put memory images there
        note(
            "Memory images hold secrets: anyone who can read this repository can read the memory of its "
            "jobs. `repo init --encrypt` creates an encrypted one."
        )
    warn_if_no_conditional_writes(repository)
