"""`cw-snapshot __complete WORD... PARTIAL`, which the scripts in shells/ call at each Tab.

It prints `files` if the shell should complete paths, or else `words` and then one candidate on each line,
with a description after a tab. Open shells keep their script across an upgrade, so this form must stay.

click's own completion splits `latest:JOB` in bash, and converts every value, which may touch a dead mount.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import click

from cw_snapshot.cli.manual.known_names import NameKind, known_names

_KINDS = {
    "job": NameKind.JOB,
    "job_id": NameKind.JOB,
    "jobs": NameKind.JOB,
    "operation": NameKind.OPERATION,
    "what": NameKind.JOB | NameKind.OPERATION,
    **dict.fromkeys(("snapshot", "snapshots", "first", "second"), NameKind.SNAPSHOT),
    **dict.fromkeys(("node", "nodes", "sources", "destinations", "spares", "assume_dead"), NameKind.NODE),
}
"""Which names shell completion offers (jobs, operations, snapshots or nodes) for each option or argument, by
its parameter name.
"""


@dataclass(slots=True)
class _PartialCommandLine:
    """A command line up to the word under the cursor."""

    ctx: click.Context
    given: dict[str, str] = field(default_factory=dict)
    """The values of the options typed so far on the command line that is being completed, by click's
    parameter name.
    """
    arguments: int = 0
    """How many positional arguments have been typed."""
    awaits: click.Option | None = None
    """The option whose value the next word is."""
    options_ended: bool = False

    def read(self, word: str) -> bool:
        """Parse the next word. Return False if it names a command that does not exist."""
        if self.awaits:
            self.given[self.awaits.name or ""] = word
            self.awaits = None
        elif self.is_option(word):
            self.options_ended = word == "--"
            name, equals, value = word.partition("=")
            options = (
                param
                for param in self.ctx.command.params
                if isinstance(param, click.Option) and not param.is_flag
            )
            self.awaits = next((option for option in options if name in option.opts), None)
            if self.awaits and equals:
                self.read(value)
        elif isinstance(self.ctx.command, click.Group):
            command = self.ctx.command.get_command(self.ctx, word)
            if command is None:
                return False
            self.ctx = click.Context(command, self.ctx, word, **command.context_settings)
        else:
            self.arguments += 1
            self.options_ended |= not self.ctx.allow_interspersed_args
        return True

    def is_option(self, word: str) -> bool:
        return word.startswith("-") and not self.options_ended and not self.awaits

    def parameter(self) -> click.Parameter | None:
        """Return the option or argument whose value the next word is."""
        arguments = (param for param in self.ctx.command.params if isinstance(param, click.Argument))
        fitting = (
            param
            for position, param in enumerate(arguments)
            if position == self.arguments or param.nargs == -1
        )
        return self.awaits or next(fitting, None)


def complete(root: click.Group, words: Sequence[str]) -> list[str]:
    """Return the lines that `__complete` prints. The last of `words` is the one under the cursor."""
    *earlier_words, partial = words or [""]
    line = _PartialCommandLine(click.Context(root, **root.context_settings))
    for word in earlier_words:
        if not line.read(word):
            return ["words"]

    prefix = ""  # the start of the word that every candidate repeats, such as `--nodes=n1,`
    if line.is_option(partial) and "=" in partial:
        option, _, partial = partial.partition("=")
        prefix = f"{option}="
        line.read(option)
        if not line.awaits:
            return ["words"]
    if line.is_option(partial) or isinstance(line.ctx.command, click.Group):
        completions = line.ctx.command.shell_complete(line.ctx, partial)
        return [
            "words",
            *(
                f"{completion.value}\t{' '.join((completion.help or '').split())}"
                for completion in completions
            ),
        ]

    parameter = line.parameter()
    if parameter is None:
        return ["words"]
    if _takes_paths(parameter):
        return ["files"]
    # In a list of nodes, only the last name is completed.
    if parameter.type.name == "A,B":
        others, comma, partial = partial.rpartition(",")
        prefix += others + comma
    if parameter.name in _KINDS and not isinstance(parameter.type, click.types.IntParamType):
        values = known_names(_KINDS[parameter.name], line.given)
    else:
        values = [completion.value for completion in parameter.shell_complete(line.ctx, partial)]
    return ["words", *(prefix + value for value in values if value.startswith(partial))]


def _takes_paths(parameter: click.Parameter) -> bool:
    kind = parameter.type
    return (
        isinstance(kind, click.Path)
        or kind is click.UNPROCESSED
        or parameter.metavar in ("FILE", "DIR", "URL")
    )
