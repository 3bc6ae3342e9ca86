"""Tables on terminals and in files."""

from __future__ import annotations

import sys

import pytest

from cw_snapshot.cli.base.tables import print_table

HEADS, ROW = ("ID", "COMMAND"), ("20261217T175421Z", "python3 train.py --with many --arguments")


@pytest.mark.parametrize(
    ("columns", "told"),
    [("200", "  ".join(ROW)), ("40", "20261217T175421Z  python3 train.py --..."), ("20", "  ".join(ROW))],
    ids=["wide", "narrow", "too narrow for anything but the id"],
)
def test_only_the_last_column_is_cut(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, columns: str, told: str
) -> None:
    monkeypatch.setenv("COLUMNS", columns)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    print_table(HEADS, [ROW])
    assert capsys.readouterr().out.splitlines()[1] == told
    monkeypatch.undo()
    print_table(HEADS, [ROW])
    assert capsys.readouterr().out.splitlines() == ["ID                COMMAND", "  ".join(ROW)]
