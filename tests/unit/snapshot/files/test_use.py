"""What a job does with a file decides its kind, and a refusal names the choices that work."""

from __future__ import annotations

import fcntl
import os
import struct
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.files.kinds import FileKind, kind_of
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.comparison import decide_all
from cw_snapshot.snapshot.files.restore.rules import CurrentFile, FileAction, FilePolicy, decide
from cw_snapshot.snapshot.files.restore.suggestions import with_suggestions
from cw_snapshot.snapshot.migration.target_files import TargetFiles
from tests.support.snapshot.rules import CHANGES, GONE, GROWN, OVERWRITTEN, RECORDS, WRITE

AT_END = replace(WRITE, size=8192, pos=8192)
IN_PLACE = replace(AT_END, flags=os.O_RDWR, pos=0)
TABLE = replace(IN_PLACE, mapped=True, carried="file/0")


@pytest.mark.parametrize(
    ("record", "path", "facts", "kind"),
    [
        (IN_PLACE, "/a/store", {"locked": ["/a/store"]}, FileKind.DATABASE),
        (IN_PLACE, "/a/store", {"locked": ["/a/job.lock"]}, FileKind.PLAIN),
        (IN_PLACE, "/a/store", {"locked": ["/a/store"], "hdf5": True}, FileKind.PLAIN),
        (replace(IN_PLACE, size=6), "/a/pid", {"locked": ["/a/pid"]}, FileKind.PLAIN),
        (AT_END, "/a/run.log", {"locked": ["/a/run.log"]}, FileKind.LOG),
        (replace(AT_END, flags=os.O_RDWR), "/a/run.log", {}, FileKind.PLAIN),
        (replace(AT_END, flags=os.O_RDWR | os.O_APPEND), "/a/run.log", {}, FileKind.LOG),
        (AT_END, "/a/scores.db", {}, FileKind.PLAIN),
        (AT_END, "/a/scores.db", {"locked": None}, FileKind.DATABASE),
        (AT_END, "/a/MANIFEST-1", {"locked": ["/b/LOCK"]}, FileKind.PLAIN),
        (AT_END, "/a/MANIFEST-1", {"locked": ["/a/LOCK"]}, FileKind.DATABASE),
        (IN_PLACE, "/a/history", {"sqlite": True}, FileKind.IDLE_SQLITE),
        (IN_PLACE, "/a/history", {"sqlite": True, "locked": ["/a/history"]}, FileKind.DATABASE),
        (TABLE, "/a/lock.mdb", {"paths": ["/a/data.mdb"], "locked": ["/a/lock.mdb"]}, FileKind.LOCK_TABLE),
        (TABLE, "/a/lock.mdb", {"locked": ["/a/lock.mdb"]}, FileKind.DATABASE),
        (TABLE, "/a/set-lock", {"paths": ["/a/set"], "locked": ["/a/set-lock"]}, FileKind.LOCK_TABLE),
        (TABLE, "/a/set-lock", {"paths": ["/a/set"]}, FileKind.PLAIN),
        (IN_PLACE, "/a/set", {"locked": ["/a/set-lock"]}, FileKind.DATABASE),
    ],
)
def test_use_decides(record: FileRecord, path: str, facts: dict[str, Any], kind: FileKind) -> None:
    facts = {"paths": [], "outputs": [], "sqlite": False, "locked": [], **facts}
    assert kind_of(replace(record, path=path), **facts) is kind


def refusals(policy: FilePolicy, *files: tuple[FileRecord, CurrentFile, FileKind]) -> list[str]:
    outcomes = {p: [decide(record, now, p, kind) for record, now, kind in files] for p in FilePolicy}
    return [d.why for d in with_suggestions(policy, outcomes, [kind for *_, kind in files])]


def test_a_refusal_names_exactly_the_choices_that_work() -> None:
    named = set()
    for record, now, kind, policy in product(RECORDS, (*CHANGES, GONE), FileKind, FilePolicy):
        if decide(record, now, policy, kind).act is FileAction.REFUSE:
            (why,) = refusals(policy, (record, now, kind))
            for choice in {value.for_open_files for value in FilePolicy} - {FilePolicy.CHECK}:
                works = decide(record, now, choice, kind).act is not FileAction.REFUSE
                if choice is FilePolicy.REDIRECT:
                    works &= kind in (FileKind.PLAIN, FileKind.LOG, FileKind.OWN_LOG, FileKind.LOCK_TABLE)
                assert (f"--files {choice.value}" in why) == (works and choice is not FilePolicy.REFUSE), why
                named |= {choice} if works else set()
    assert named >= {FilePolicy.REWIND, FilePolicy.KEEP, FilePolicy.REDIRECT}


def test_a_choice_that_another_file_refuses_is_not_named() -> None:
    output = (WRITE, GROWN, FileKind.PLAIN)
    assert "--files rewind" in refusals(FilePolicy.REFUSE, output)[0]
    for why in refusals(FilePolicy.REFUSE, output, (WRITE, OVERWRITTEN, FileKind.IDLE_SQLITE)):
        assert why.count("--files") == 1 and "--files keep" in why


def test_a_manifest_that_a_later_user_has_replaced_is_not_recreated(tmp_path: Path) -> None:
    manifest = replace(WRITE, path=f"{tmp_path}/MANIFEST-000004", carried="file/0")
    locked = [f"{tmp_path}/LOCK"]
    assert decide_all([manifest], FilePolicy.REWIND, locked=locked)[0].act is FileAction.CREATE
    (tmp_path / "CURRENT").write_text("MANIFEST-000007\n")
    assert decide_all([manifest], FilePolicy.REWIND, locked=locked)[0].act is FileAction.REFUSE


def test_a_move_replaces_no_lock_table_under_the_destination_s_readers(tmp_path: Path) -> None:
    table = tmp_path / "lock.mdb"
    table.write_bytes(b"t" * TABLE.size)
    arriving, record = TargetFiles(""), replace(TABLE, path=str(table))
    arriving.carried[record.carried] = FileContents([(0, bytes(record.size))], record.size)
    metadata = {"boot": "another", "stdio": {}, "locked_files": [str(table)]}
    assert arriving.decide([record], metadata, running=False)[0].act is FileAction.REWRITE
    with table.open("rb") as reader:
        # Unlike a POSIX lock, it outlasts our closing another descriptor of the file.
        fcntl.fcntl(reader, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_RDLCK, 0, 0, 1, 0))
        assert arriving.decide([record], metadata, running=False)[0].act is FileAction.REFUSE
