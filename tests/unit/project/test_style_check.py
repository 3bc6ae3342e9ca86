"""scripts/check_style.py refuses three forms."""

import runpy
from pathlib import Path

import pytest

scan = runpy.run_path(str(Path(__file__).parents[3] / "scripts/check_style.py"))["scan"]
SIMILAR = """
a, b = divmod(1, 2)
x.found = f(one=found, text='a := b')
while chunk := read(): ...
made: bool  # released name
"""


@pytest.mark.parametrize(
    ("source", "form"),
    [
        ("print(size := 1)", "`:=`"),
        ("while (size := read()) > 1: ...", "`:=`"),
        ("a, b = 1, 2", "`a, b = x, y`"),
        ("found = 1", "vague name"),
        ("[1 for one in ()]", "vague name"),
        ("def f(*, it): ...", "vague name"),
    ],
)
def test_a_form_is_refused_but_not_similar_ones_or_generated_files(tmp_path, source, form):
    (tmp_path / "src").mkdir()
    (tmp_path / "src/wire_pb2.py").write_text(source)
    (tmp_path / "src/new.py").write_text(SIMILAR)
    assert scan(tmp_path) == []
    (tmp_path / "src/new.py").write_text(f"\n{source}")
    for _ in ("parsed", "cached"):
        (complaint,) = scan(tmp_path)
        assert complaint.startswith(f"src/new.py:2: {form}")
