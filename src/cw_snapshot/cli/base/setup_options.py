"""What the commands that set up a cluster share: their options, and the lines that say what to do next."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from shlex import quote
from typing import Any

import click

from cw_snapshot.cli.base.command import CommandContext, absolute
from cw_snapshot.cli.base.path_option import GivenPath
from cw_snapshot.coordinator.config.settings import CONFIG_FILE
from cw_snapshot.errors import UsageError

ETC = Path(CONFIG_FILE).parent
"""Where the agent's systemd unit expects its files."""
AUTHORITY_DAYS = 3650
CERTIFICATE_DAYS = 365
DAYS = click.IntRange(1, 36500)
PORT = click.IntRange(1, 65535)
Step = tuple[str, Sequence[str]]
"""What to do next, and the commands that do it."""

folder_option = click.option(
    "--dir",
    "folder",
    type=GivenPath(),
    default=ETC,
    metavar="DIR",
    callback=lambda _context, _option, path: absolute(path),
    help=f"The folder of the certificate authority and of the certificates that it issues (default: {ETC}).",
)


def host_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the argument and the options that :func:`named_hosts` takes, and --port."""
    for decorate in (
        click.argument("hosts", nargs=-1),
        click.option(
            "--port",
            type=PORT,
            metavar="PORT",
            help="The agents' port (default: the port given to an earlier `cluster issue`, or 7431).",
        ),
        click.option("--exclude", metavar="HOSTS", help="Leave these nodes out."),
        click.option("--partition", metavar="NAME", help="Select the Slurm nodes in this partition."),
        click.option("--slurm", is_flag=True, help="Select all Slurm nodes, at their NodeAddr."),
    ):
        function = decorate(function)
    return function


def named_hosts(
    hosts: Sequence[str], slurm: bool, partition: str | None, exclude: str | None, more: Collection[str] = ()
) -> dict[str, str]:
    """Return the address of each node that the command line names; "" where it gives none.

    :param more: the names of further nodes to include. --exclude applies to them too.
    """
    from cw_snapshot.coordinator.admin.setup.hosts import parse_hosts, slurm_hosts

    if partition is not None and not partition.strip():
        raise UsageError(what="--partition needs a name")
    addresses = dict.fromkeys(more, "")
    if slurm or partition:
        addresses |= slurm_hosts(partition)
    # A node that is named without an address keeps the one from Slurm.
    addresses |= {name: address or addresses.get(name, "") for name, address in parse_hosts(hosts).items()}
    for name in parse_hosts([exclude or ""]):
        if addresses.pop(name, None) is None:
            raise UsageError(what=f"--exclude: {name} is not among the nodes")
    return addresses


def command_line(words: str, folder: Path) -> str:
    return f"cw-snapshot cluster {words}" + ("" if folder == ETC else f" --dir {quote(str(folder))}")


def for_each(folder: Path, kind: str, hosts: Collection[str] | None, line: str) -> str:
    """Return a shell command that runs `line` for some hosts, with each name in place of `{}`.

    :param kind: `nodes` or `etcd`, the folder with these hosts' files.
    :param hosts: None for all.
    """
    listing = f"ls {quote(str(folder / kind))}" if hosts is None else f"printf '%s\\n' {' '.join(hosts)}"
    # xargs gives up all other hosts at the status 255, with which ssh reports a host that is down.
    return f"""{listing} | xargs -P 32 -I{{}} sh -c '"$@" || exit 1' - {line}"""


def copy_command(folder: Path, kind: str, hosts: Collection[str] | None = None, *, new: bool = False) -> str:
    """Return a shell command that copies each host's files to that host.

    Only `new` nodes get agent.env. On the other nodes, somebody may have edited that file.
    """
    source = quote(str(folder / kind)) + "/{}/"
    if kind == "etcd":
        # The folder stays root's: on this machine it may also hold the files of all members.
        options = f"-co --chown=etcd --rsync-path='install -d -o root -g etcd -m 750 {ETC}/etcd && rsync'"
        files = source + "{ca.pem,etcd.pem,etcd.key,etcd.env}"
        return for_each(folder, kind, hosts, f"rsync {options} {files} {{}}:{ETC}/etcd/")
    exclude = "" if new else "--exclude agent.env "
    return for_each(folder, kind, hosts, f"rsync -rc {exclude}{source} {{}}:{ETC}/")


def report(
    context: CommandContext, name: str, document: Mapping[str, Any], done: str, steps: Sequence[Step]
) -> None:
    """Print what a command has done, and what to do next.

    :param name: the schema of `document`, which is printed with --json.
    :param done: a sentence that says what was done.
    """

    def text() -> None:
        click.echo(done)
        for index, (what, lines) in enumerate(steps):
            click.echo(f"{'Then' if index else 'Next,'} {what}{':' if lines else '.'}")
            for line in lines:
                click.echo(f"  {line}")

    context.emit(
        name, {**document, "next": [{"what": what, "commands": lines} for what, lines in steps]}, text
    )
