"""The promises hold for a job in containers under `cw-standby --stay` (docs/internals/simulation.md)."""

from tests.support.simulation.containers.plan import STORIES
from tests.support.simulation.seeds import require_success


def test_stories() -> None:
    assert len(require_success(*(f"containers-{story}:0" for story in STORIES))) == len(STORIES)
