"""The declared types of the JSON that crosses between the coordinator and its agents, or is kept in a commit.

mypy checks both the code that writes a message and the code that reads it. The receiver also checks each
message as it arrives (`checks.py`).

Different releases meet on this wire, so messages only gain fields. Never rename a key, or add a value to a
`Literal` that an older release receives. Declare every new key as `NotRequired` (or in a class with
`total=False`), because older senders omit it.

One gap: mypy accepts any key in `.get()` and `in`. A misspelled `.get()` returns `object`, which fails
wherever a type is needed, but not in a bare test or comparison. There, assign it to a typed variable first.

`phase_keys.py` ties a phase to the type of its result; `take.py`, `restore.py` and `migration.py` declare
those results. `topics.py` has the questions that agents answer, and `summary.py` a commit's summary.
"""
