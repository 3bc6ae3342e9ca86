"""docs/reference/programs.md claims no more and no less than what is tested."""

from pathlib import Path

from tests.programs import table
from tests.programs.catalog import PROGRAMS


def test_the_table_names_exactly_the_programs_of_the_tests() -> None:
    rows = table.read(Path(__file__).parents[2] / "docs/reference/programs.md")
    tested = [(p.name, p.doing, p.how) for p in PROGRAMS]
    assert [(row.name, row.doing, row.how) for row in rows] == tested, "run scripts/programs"
