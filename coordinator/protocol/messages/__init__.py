"""The declared types of the JSON that crosses between the coordinator and its agents, or is kept in a commit.

mypy checks both the code that writes a message and the code that reads it. The receiver also checks each
message as it arrives (`checks.py`).

Both ends of a message are of one release, so a key is required unless a sender may have nothing to put there.
Three kinds of type outlive a release, and their readers must allow for the keys that earlier ones left out:
what is stored (`summary.py`, `records.py`, and any type that says so), what our programs inside a job report
(`RankStatus`, the fields that a hook or a wrapper supplies), and the messages of leases.

One gap: mypy accepts any key in `.get()` and `in`. A misspelled `.get()` returns `object`, which fails
wherever a type is needed, but not in a bare test or comparison. There, assign it to a typed variable first.

`phase_keys.py` ties a phase to the type of its result; `take.py`, `restore.py` and `migration.py` declare
those results. `topics.py` has the questions that agents answer, and `summary.py` a commit's summary.
"""
