"""Groups of commands, such as `cw-snapshot` itself and `cw-snapshot repo`."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Collection, Mapping
from typing import Any

import click
from click.shell_completion import CompletionItem


class CommandGroup(click.Group):
    """A group whose help ends with a pointer to the exit statuses."""

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("EXIT STATUS"):
            formatter.write_text(f"See the help of each command: `{ctx.command_path} COMMAND --help`.")

    def summaries(self) -> Mapping[str, str]:
        """Return the name and a one-line summary of each command."""
        return {name: command.get_short_help_str(sys.maxsize) for name, command in self.commands.items()}

    def sections(self) -> Mapping[str, Mapping[str, str]]:
        """Return the :meth:`summaries` under their headings."""
        return {"Commands": self.summaries()}

    def unlisted(self) -> Collection[str]:
        """Return the commands that `--help` leaves out. The reference and the man pages still have them."""
        return ()

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        # click.Group would cut each summary off at the end of its line.
        width = max(len(name) for name in self.summaries() if name not in self.unlisted())
        for title, commands in self.sections().items():
            rows = [
                (name.ljust(width), text) for name, text in commands.items() if name not in self.unlisted()
            ]
            with formatter.section(title):
                formatter.write_dl(rows)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        # click.Group would import every command.
        completions = [
            CompletionItem(name, help=text)
            for name, text in self.summaries().items()
            if name.startswith(incomplete)
        ]
        return completions + click.Command.shell_complete(self, ctx, incomplete)


class LazyGroup(CommandGroup):
    """A group whose commands live in separate files and are imported on demand.

    :param sections: for each heading of the help, its commands with their summaries. The command `NAME` is
        the attribute `NAME_command` of the module `NAME_cmd`.
    :param prefix: the prefix of the module names.
    :param suggestions: words that users try as commands, each with the command that they mean.
    :param unlisted: commands of `sections` that `--help` leaves out.
    """

    def __init__(
        self,
        *words: Any,
        sections: Mapping[str, Mapping[str, str]],
        prefix: str = "",
        suggestions: Mapping[str, str] | None = None,
        unlisted: Collection[str] = (),
        **options: Any,
    ) -> None:
        super().__init__(*words, **options)
        self._sections = sections
        self._prefix = prefix
        self._suggestions = suggestions or {}
        self._unlisted = unlisted

    def summaries(self) -> Mapping[str, str]:
        return {name: text for section in self._sections.values() for name, text in section.items()}

    def sections(self) -> Mapping[str, Mapping[str, str]]:
        return self._sections

    def unlisted(self) -> Collection[str]:
        return self._unlisted

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.summaries())

    def get_command(self, ctx: click.Context, name: str) -> click.Command | None:
        if name not in self.summaries():
            return None
        word = name.replace("-", "_")
        module = importlib.import_module(f"cw_snapshot.cli.{self._prefix}{word}_cmd")
        command: click.Command = getattr(module, f"{word}_command")
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] not in self.summaries() and not args[0].startswith("-"):
            from difflib import get_close_matches

            matches = get_close_matches(args[0], [*self.summaries(), *self._suggestions], n=1, cutoff=0.7)
            if matches:
                suggestion = self._suggestions.get(matches[0], matches[0])
                ctx.fail(f"No such command {args[0]!r}. Did you mean {suggestion!r}?")
        return super().resolve_command(ctx, args)
