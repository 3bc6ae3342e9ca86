"""The label that gives a line of a command's stderr its severity.

The label is part of the line's format, and not of its wording. It is the only way in which the severity
reaches the Python API, also through an agent, which relays stderr as bytes.
"""

from __future__ import annotations

import logging

_WARNING = "warning"


def labelled_as_warning(message: str) -> str:
    return f"{_WARNING}: {message}"


def level_of_line(line: str) -> int:
    """Return the logging level of a line. Its label may be in capitals, for emphasis."""
    return logging.WARNING if line.lower().startswith(_WARNING) else logging.INFO
