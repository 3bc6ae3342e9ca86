"""What happens to a file at restore, case by case."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from cw_snapshot.snapshot.files.kinds import FileKind, kind_of
from cw_snapshot.snapshot.files.records import FileRecord, primary_record
from cw_snapshot.snapshot.files.restore.rules import CurrentFile, FileAction, FilePolicy, decide
from tests.support.snapshot.rules import (
    APPEND,
    CARRIED,
    CHANGES,
    GONE,
    GROWN,
    MAPPED,
    OVERWRITTEN,
    READ,
    RECORDS,
    SAME,
    TOUCHED,
    UNKNOWN,
    WRITE,
)

LIBRARY = replace(READ, path="/lib.so", build_id="aa", digest="")


@pytest.mark.parametrize(
    ("record", "now", "act"),
    [
        (READ, SAME, FileAction.USE),
        (READ, TOUCHED, FileAction.USE),
        (READ, OVERWRITTEN, FileAction.REFUSE),
        (READ, UNKNOWN, FileAction.REFUSE),
        (READ, GROWN, FileAction.REFUSE),
        (READ, GONE, FileAction.REFUSE),
        (READ, replace(SAME, mode=0o100600), FileAction.USE),
        (replace(READ, mode=0o100755), SAME, FileAction.USE),
        (replace(READ, mode=0o100755, build_id="b"), replace(SAME, build_id="b"), FileAction.REFUSE),
        (LIBRARY, replace(TOUCHED, build_id="aa"), FileAction.USE),
        (LIBRARY, replace(SAME, build_id="bb"), FileAction.REFUSE),
        (APPEND, GROWN, FileAction.APPEND),
        (APPEND, replace(SAME, size=10), FileAction.APPEND),
        (APPEND, GONE, FileAction.REFUSE),
        (APPEND, replace(GROWN, mode=0o100600), FileAction.APPEND),
        (WRITE, SAME, FileAction.USE),
        (WRITE, TOUCHED, FileAction.USE),
        (WRITE, GROWN, FileAction.REFUSE),
        (WRITE, OVERWRITTEN, FileAction.REFUSE),
        (MAPPED, replace(SAME, same_prefix=None), FileAction.REFUSE),
        (MAPPED, SAME, FileAction.USE),
        (CARRIED, GONE, FileAction.CREATE),
        (CARRIED, OVERWRITTEN, FileAction.REFUSE),
    ],
)
def test_without_a_choice(record: FileRecord, now: CurrentFile, act: FileAction) -> None:
    decision = decide(record, now, FilePolicy.REFUSE)
    assert decision.act is act
    assert decision.why or act in (FileAction.USE, FileAction.APPEND)


@pytest.mark.parametrize(
    ("policy", "record", "now", "act"),
    [
        (FilePolicy.REWIND, WRITE, GROWN, FileAction.REWIND),
        (FilePolicy.REWIND, WRITE, replace(GROWN, same_prefix=None), FileAction.REWIND),
        (FilePolicy.REWIND, WRITE, replace(GROWN, same_prefix=False), FileAction.REFUSE),
        (FilePolicy.REWIND, WRITE, replace(SAME, size=10), FileAction.REFUSE),
        (FilePolicy.REWIND, CARRIED, OVERWRITTEN, FileAction.REWRITE),
        (FilePolicy.REWIND, APPEND, GROWN, FileAction.APPEND),
        (FilePolicy.KEEP, WRITE, GROWN, FileAction.KEEP),
        (FilePolicy.KEEP, WRITE, OVERWRITTEN, FileAction.KEEP),
        (FilePolicy.KEEP, APPEND, GONE, FileAction.CREATE_EMPTY),
        (FilePolicy.KEEP, WRITE, GONE, FileAction.KEEP),
        (FilePolicy.KEEP, MAPPED, GONE, FileAction.REFUSE),
        (FilePolicy.KEEP, READ, OVERWRITTEN, FileAction.REFUSE),
        (FilePolicy.REDIRECT, WRITE, GROWN, FileAction.REDIRECT),
        (FilePolicy.REDIRECT, APPEND, GROWN, FileAction.REDIRECT),
        (FilePolicy.REDIRECT, WRITE, OVERWRITTEN, FileAction.REFUSE),
        (FilePolicy.REDIRECT, CARRIED, GONE, FileAction.REDIRECT),
        (FilePolicy.REDIRECT, READ, SAME, FileAction.USE),
    ],
)
def test_with_a_choice(policy: FilePolicy, record: FileRecord, now: CurrentFile, act: FileAction) -> None:
    assert decide(record, now, policy).act is act


@pytest.mark.parametrize("policy", FilePolicy)
def test_the_log_that_we_gave_the_job_is_never_chosen_about(policy: FilePolicy) -> None:
    assert decide(APPEND, GROWN, policy, FileKind.OWN_LOG).act is FileAction.APPEND
    assert decide(APPEND, GONE, policy, FileKind.OWN_LOG).act is FileAction.CREATE_EMPTY


def test_what_was_not_proved_is_said() -> None:
    assert decide(WRITE, replace(GROWN, same_prefix=None), FilePolicy.REWIND).unproven
    assert not decide(WRITE, GROWN, FilePolicy.REWIND).unproven


def test_the_record_that_writes_leads() -> None:
    assert primary_record([READ, APPEND]) is APPEND
    assert primary_record([APPEND, WRITE]) is WRITE
    for other in (READ, replace(WRITE, pos=7)):
        assert primary_record([other, WRITE]) == replace(WRITE, flags=3)
    assert primary_record([READ, MAPPED]) is MAPPED


def test_no_choice_continues_on_a_changed_database_or_keeps_a_changed_draft() -> None:
    for record, now, policy in product(RECORDS, CHANGES, FilePolicy):
        assert decide(record, now, policy, FileKind.DATABASE).act is FileAction.REFUSE
        assert decide(record, now, policy, FileKind.TEMPORARY).act not in (
            FileAction.KEEP,
            FileAction.APPEND,
            FileAction.USE,
        )
    assert decide(WRITE, GONE, FilePolicy.KEEP, FileKind.TEMPORARY).act is FileAction.REFUSE
    assert decide(WRITE, GROWN, FilePolicy.KEEP, FileKind.IDLE_SQLITE).act is FileAction.KEEP


def test_a_draft_is_never_cut_on_a_guess() -> None:
    assert (
        decide(WRITE, replace(GROWN, same_prefix=None), FilePolicy.REWIND, FileKind.TEMPORARY).act
        is FileAction.REFUSE
    )


def test_no_log_stops_an_unattended_restore() -> None:
    others = (GONE, replace(GONE, folder_gone=True), replace(SAME, size=0, mode=0o100640))
    for record, now in product((WRITE, APPEND), (*CHANGES, *others)):
        assert decide(record, now, FilePolicy.REWIND, FileKind.LOG).act is not FileAction.REFUSE


def test_cutting_does_not_rewind_what_was_written_in_place() -> None:
    for record in (MAPPED, replace(WRITE, pos=7)):
        assert decide(record, UNKNOWN, FilePolicy.REWIND).act is FileAction.REFUSE


def test_a_folder_that_is_gone_is_not_made_up_around_one_file() -> None:
    assert decide(CARRIED, replace(GONE, folder_gone=True), FilePolicy.REWIND).act is FileAction.REFUSE


@pytest.mark.parametrize(
    ("kind", "paths"),
    [
        (
            FileKind.LOG,
            "/a/train.log /a/log.txt /a/rank0.err /a/events.out.tfevents.17.n1 /a/093015.log /a/out",
        ),
        (FileKind.TEMPORARY, "/a/last.ckpt.tmp /a/tmpx8_k1 /a/.tmpAb3 /a/blob.incomplete /a/model.pt.part"),
        (
            FileKind.DATABASE,
            "/a/t /a/t-wal /pg/base/5/16384_fsm /pg/pg_wal/00000001000A /a/000003.log /a/MANIFEST-02",
        ),
        (FileKind.STAGED_OBJECT, f"/r/.tmp/7-{'a' * 16}.cw-staged /r/packs/ab/.7-{'a' * 16}.cw-staged"),
        (FileKind.LOG, "/runs/base/42/0.log"),
        (
            FileKind.IN_TEMPORARY_FOLDER,
            "/a/ckpt.tmp/optim /a/tmp-checkpoint-5/0/m.bin /a/7.orbax-checkpoint-tmp-17/x",
        ),
        (FileKind.PLAIN, "/a/out.tar /var/tmp/x /tmp/tmp_k2x/data"),
        (FileKind.PLAIN, "/a/catalog /a/part-00000 /a/x.template /a/my-shm /dev/shm/x.db /a/results.csv"),
    ],
)
def test_kinds(kind: FileKind, paths: str) -> None:
    for path in paths.split():
        record = replace(WRITE, path=path)
        assert kind_of(record, paths=paths.split(), outputs={"/a/out", "/a/out.tar"}, sqlite=False) is kind, (
            path
        )


@pytest.mark.parametrize("policy", [FilePolicy.REFUSE, FilePolicy.KEEP, FilePolicy.REWIND])
def test_nccls_shared_memory_is_always_put_back(policy: FilePolicy) -> None:
    record = replace(CARRIED, path="/dev/shm/nccl-GYfaPo", flags=2)
    assert decide(record, OVERWRITTEN, policy).act is FileAction.REWRITE
    assert decide(replace(record, carried=MAPPED.carried), OVERWRITTEN, policy).act is FileAction.REFUSE
