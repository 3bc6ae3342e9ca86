"""The type of a restore's notes about the files that it has touched."""

from __future__ import annotations


class FileChangeNote(str):
    """A note that a file of the job was cut, replaced, recreated or moved.

    Unlike other notes, it also goes to the output of a job that nobody restores by hand. Convert it with
    `str` before it enters a message.
    """

    __slots__ = ()
