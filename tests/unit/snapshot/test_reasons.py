"""A reason's cause can be shown without its advice."""

import pytest

from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision
from cw_snapshot.snapshot.migration.target_files import FilesNotThereError, raise_if_refused
from cw_snapshot.snapshot.reasons import advice_of, with_advice


def test_a_migration_drops_all_advice_but_cuts_no_path():
    why = with_advice(with_advice("/a; b is full", "free it"), "or use --files keep")
    assert why == "/a; b is full; free it; or use --files keep"
    assert advice_of(why) == "free it; or use --files keep"
    with pytest.raises(FilesNotThereError) as refused:
        raise_if_refused([FileDecision(FileRecord(0, "/f", 0, 0, 0, 0), FileAction.REFUSE, why)])
    assert refused.value.evidence == ["/f: /a; b is full"]
