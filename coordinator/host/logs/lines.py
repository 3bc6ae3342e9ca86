"""Turns a log record into text that holds no secret, has a bounded size, and can't pass for another record.

A record's first line starts in column 0, and the lines of its traceback are indented. Whatever a user can
influence, such as a message or an exception's text, stays within one line.

`Redactor` hides what looks secret. Also hidden are bytes, 32 or more hexadecimal digits, the secret values of
the process's environment, and the content of key and passphrase files. A secret with no such mark, quoted by
an exception, is not recognized.
"""

from __future__ import annotations

import os
import re
import traceback
from collections.abc import Iterator
from functools import lru_cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cw_snapshot.coordinator.host.redaction import Redactor

LONGEST_LINE = 2000
"""In characters."""
MOST_FRAMES = 40
MOST_EXCEPTIONS = 5
"""How many exceptions of a chain of causes, or of a group, are shown."""
_SEARCHED = 8 * LONGEST_LINE
"""How much of a text is searched for secrets. It exceeds what is shown, so that a secret is seen whole."""
_KEY_MATERIAL = r"""\bb'(?:[^'\\]|\\.)*'?|\bb"(?:[^"\\]|\\.)*"?|[0-9a-fA-F]{32,}"""
"""Matches bytes and long hexadecimal numbers. An exception quotes a key in these forms, without its name."""
_SHORTEST_SECRET = 4
"""Hiding a shorter text everywhere would garble the log, and reveal the text by that."""
_secrets: set[str] = set()


def hide_in_logs(secret: bytes) -> None:
    """Hide this value wherever a record quotes it. Secrets of the environment are known without this."""
    if len(secret) >= _SHORTEST_SECRET:
        _secrets.add(os.fsdecode(secret))


@lru_cache(maxsize=1)
def _environment_redactor(environment: tuple[tuple[str, str], ...]) -> Redactor:
    from cw_snapshot.coordinator.host.redaction import Redactor

    redactor = Redactor()
    redactor.learn(dict(environment))
    return redactor


def one_line(text: str) -> str:
    """Escape line breaks, escape sequences and other control characters, and cut the text to a line."""
    shown = text[: LONGEST_LINE + 1]
    if not shown.isprintable():
        shown = "".join(
            character if character.isprintable() else ascii(character)[1:-1] for character in shown
        )
    return shown if len(shown) <= LONGEST_LINE else f"{shown[:LONGEST_LINE]} [cut]"


def safe_line(text: str) -> str:
    """As :func:`one_line`, with secrets hidden."""
    # Late: it compiles many patterns, and a healthy command logs nothing.
    from cw_snapshot.coordinator.host.redaction import HIDDEN, Redactor

    for secret in sorted(_secrets, key=len, reverse=True):
        text = text.replace(secret, HIDDEN)
    text = _environment_redactor(tuple(os.environ.items())).hide_known_secrets(text)
    # A new redactor, because each remembers what it has hidden, and a daemon logs for months.
    shown = Redactor().text(re.sub(_KEY_MATERIAL, HIDDEN, text[:_SEARCHED]))
    return one_line(shown if len(text) <= _SEARCHED else f"{shown} [cut]")


def traceback_lines(error: BaseException) -> Iterator[str]:
    """Yield the tracebacks of an error and its causes, the oldest first. They show no variable's value."""
    for exception in reversed(_related(error)):
        yield "Traceback (most recent call last):"
        for frame in traceback.extract_tb(exception.__traceback__, -MOST_FRAMES):
            yield one_line(f'  File "{frame.filename}", line {frame.lineno}, in {frame.name}')
            if frame.line:
                yield one_line(f"    {frame.line}")
        yield f"{one_line(type(exception).__name__)}: {safe_line(_text_of(exception))}"


def _related(error: BaseException) -> list[BaseException]:
    """Return an error, its causes, and the members of exception groups, breadth first."""
    related = [error]
    for exception in related:  # the list grows meanwhile
        context = None if exception.__suppress_context__ else exception.__context__
        members = exception.exceptions if isinstance(exception, BaseExceptionGroup) else ()
        for other in (exception.__cause__ or context, *members):
            if other is None or other in related:
                continue
            if len(related) < MOST_EXCEPTIONS:
                related.append(other)
    return related


def _text_of(error: BaseException) -> str:
    try:
        return str(error)
    except (AttributeError, LookupError, TypeError, ValueError):
        return "(its text can't be made)"
