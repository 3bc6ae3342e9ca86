"""Groups of commands."""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from typing import Any

import click
from click.shell_completion import CompletionItem


class CommandGroup(click.Group):
    """A group whose help ends with a pointer to the exit statuses."""

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("EXIT STATUS"):
            formatter.write_text(f"See the help of each command: `{ctx.command_path} COMMAND --help`.")

    def summaries(self) -> Mapping[str, str]:
        """Each command's name and a line about it."""
        return {name: command.get_short_help_str(limit=120) for name, command in self.commands.items()}

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        # click.Group would import every command.
        found = [
            CompletionItem(n, help=text) for n, text in self.summaries().items() if n.startswith(incomplete)
        ]
        return found + click.Command.shell_complete(self, ctx, incomplete)


class LazyGroup(CommandGroup):
    """A group whose commands live in separate files and are imported on demand.

    :param summaries: each command's name and a line about it, in the order of the help. The command `NAME` is
        the attribute `NAME_command` of the module `NAME_cmd`.
    :param prefix: the prefix of the module names.
    """

    def __init__(self, *words: Any, summaries: Mapping[str, str], prefix: str = "", **options: Any) -> None:
        super().__init__(*words, **options)
        self._summaries = summaries
        self._prefix = prefix

    def summaries(self) -> Mapping[str, str]:
        return self._summaries

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self._summaries)

    def get_command(self, ctx: click.Context, name: str) -> click.Command | None:
        if name not in self._summaries:
            return None
        word = name.replace("-", "_")
        module = importlib.import_module(f"cw_snapshot.cli.{self._prefix}{word}_cmd")
        found: click.Command = getattr(module, f"{word}_command")
        return found

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl(list(self._summaries.items()))
