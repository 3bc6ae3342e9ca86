"""Every guide shows a command with its output."""

import re
from itertools import pairwise
from pathlib import Path

import pytest

GUIDES = Path(__file__).parents[3] / "docs/guides"
PROMPTS = ("# ", "$ ")


def shows_output(page: str) -> bool:
    """Whether output follows a command in a console block. A here-document and `…` are no output."""
    for block in re.findall(r"(?ms)^```console\n(.*?)^```", page):
        without_input = re.sub(r"(?ms)<<(\w+)$.*?^\1$", "", block)
        lines = [line for line in without_input.splitlines() if line.strip(" …")]
        if any(line.startswith(PROMPTS) and not below.startswith(PROMPTS) for line, below in pairwise(lines)):
            return True
    return False


@pytest.mark.parametrize("block", ["# ps\n$ ps", "# ps\n  …", "# cat <<END\ntext\nEND", "text\n# ps"])
def test_a_command_alone_is_not_enough(block: str) -> None:
    assert not shows_output(f"```console\n{block}\n```\nA sentence.\n")


def test_every_guide_shows_a_command_with_its_output() -> None:
    guides = sorted(GUIDES.glob("*.md"))
    assert guides
    assert [guide.name for guide in guides if not shows_output(guide.read_text())] == []
