"""`cw-snapshot repo key`: the keys of an encrypted repository."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.groups import CommandGroup
from cw_snapshot.cli.base.passphrases import ask_new_passphrase
from cw_snapshot.cli.base.path_option import GivenPath
from cw_snapshot.cli.base.tables import print_table
from cw_snapshot.coordinator.records import audit
from cw_snapshot.errors import ExitCode, UsageError

if TYPE_CHECKING:
    from cw_snapshot.storage.catalog.repository import Repository
    from cw_snapshot.storage.encryption.keyring import Keyring
    from cw_snapshot.storage.encryption.keys import StoredKey, WrappingSecret


@click.group("key", cls=CommandGroup)
def key_command() -> None:
    """List, add and remove the keys of an encrypted repository.

    Each key is a passphrase or a key file and opens the whole repository. To replace a key, add the new key,
    then remove the old key. Stored data does not change.
    """


def _keyring(repository: Repository) -> tuple[Keyring, bytes]:
    """Return the keyring of an encrypted repository, and its master key. Each passphrase or key file in the
    keyring unlocks a copy of the master key.
    """
    from cw_snapshot.storage.encryption.keyring import Keyring

    master = repository.config.master
    if master is None:
        raise UsageError(what=f"the repository {repository.backend.location} is not encrypted")
    return Keyring(repository.backend, repository.config.repository_id), master


def _describe(key: StoredKey) -> dict[str, str]:
    return {"id": key.id, "kind": key.kind, "label": key.label, "created": key.created.isoformat()}


@command("list", ExitCode.NOT_FOUND, ExitCode.INTEGRITY, ExitCode.UNREACHABLE)
@settings_options("repository")
def list_command(context: CommandContext) -> int:
    """List the keys, oldest first.

    \b
    cw-snapshot repo key list
    """
    repository = context.repository()
    keyring, _ = _keyring(repository)
    keys, problems = keyring.list()

    def text() -> None:
        rows = [(key.id, key.kind, f"{key.created:%Y-%m-%d %H:%M}", key.label or "-") for key in keys]
        print_table(("KEY", "KIND", "CREATED", "LABEL"), rows)

    document = {
        "keys": [_describe(key) for key in keys],
        "damaged": [problem.message for problem in problems],
    }
    context.answer("repo-key-list", document, text)
    for problem in problems:
        note(f"cw-snapshot: {problem}")
    return int(ExitCode.INTEGRITY) if problems else 0


@command("add", ExitCode.NOT_FOUND, ExitCode.INTEGRITY, ExitCode.UNREACHABLE)
@settings_options("repository")
@click.option("--new-passphrase-file", type=GivenPath(), help="File with the new key's passphrase.")
@click.option("--new-key-file", type=GivenPath(), help="The new key file.")
@click.option("--label", default="", help="A label that says who or what the key is for.")
def add_command(
    context: CommandContext, new_passphrase_file: Path | None, new_key_file: Path | None, label: str
) -> None:
    """Add a key. Prompts for a passphrase unless you give a file.

    A key file is any file of at least 32 random bytes; `head -c 32 /dev/urandom >FILE` creates one.

    \b
    cw-snapshot repo key add --new-key-file new.key --label backup
    """
    from cw_snapshot.coordinator.config.open_repository import read_key_file, read_passphrase
    from cw_snapshot.storage.encryption.keys import MAX_LABEL_LENGTH

    if new_passphrase_file is not None and new_key_file is not None:
        raise UsageError(what="add one key at a time: give --new-passphrase-file or --new-key-file")
    if len(label) > MAX_LABEL_LENGTH or not label.isprintable():
        raise UsageError(what=f"a label has at most {MAX_LABEL_LENGTH} printable characters")
    repository = context.repository()
    keyring, master = _keyring(repository)
    secret: WrappingSecret
    if new_key_file is not None:
        secret = read_key_file(new_key_file)
    elif new_passphrase_file is not None:
        secret = read_passphrase(new_passphrase_file)
    else:
        secret = ask_new_passphrase("--new-passphrase-file or --new-key-file")

    # No secret is added twice: it would still open the repository after one of its keys was removed.
    existing_id = keyring.find_key_id(secret)
    with audit.on_repository(context.settings, "key-add", repository, options={"label": label}) as audit_line:
        key_id = existing_id or keyring.add(master, secret, label)
        audit_line["key"] = key_id
    message = f"that passphrase or key file is already key {key_id}" if existing_id else f"added key {key_id}"
    context.emit("repo-key-add", {"id": key_id}, lambda: click.echo(message))


@command(
    "remove",
    ExitCode.REFUSED,
    ExitCode.NOT_FOUND,
    ExitCode.INTEGRITY,
    ExitCode.UNREACHABLE,
    meanings={
        ExitCode.REFUSED: "this command opened the repository with KEY, so KEY can't be removed",
        ExitCode.NOT_FOUND: "no such key or repository",
    },
)
@settings_options("repository")
@click.argument("key", metavar="KEY")
def remove_command(context: CommandContext, key: str) -> None:
    """Remove KEY, an id from `list`, so that its passphrase or file no longer opens the repository.

    You can't remove the key that this command uses, so a working key always remains. Anyone who held KEY may
    have kept the master key, which never changes: see docs/guides/repositories.md.

    \b
    cw-snapshot repo key remove 1a2b3c4d5e6f7a8b --key-file new.key
    """
    repository = context.repository()
    with audit.on_repository(context.settings, "key-remove", repository, key=key):
        keyring, _ = _keyring(repository)
        keyring.remove(key, repository.opened_by)
    context.emit("repo-key-remove", {"removed": key}, lambda: click.echo(f"removed key {key}"))


for _command in (list_command, add_command, remove_command):
    key_command.add_command(_command)
