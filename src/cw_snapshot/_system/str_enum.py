"""`enum.StrEnum`, also on Python 3.10, where the checkpoint library runs."""

import enum
import sys

__all__ = ["StrEnum"]

if sys.version_info >= (3, 11):
    from enum import StrEnum
else:

    class StrEnum(str, enum.Enum):
        """An enum whose members are strings, and print as their values."""

        def __str__(self) -> str:
            return str.__str__(self)
