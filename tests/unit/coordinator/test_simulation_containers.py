"""The promises hold for a job in containers under `cw-standby --stay` (docs/internals/simulation.md)."""

from tests.support.simulation.containers.plan import STORIES
from tests.support.simulation.seeds import require_success


def test_stories() -> None:
    assert len(require_success(*(f"containers-{story}:0" for story in STORIES))) == len(STORIES)


def test_an_ordinary_agent_has_a_few_callers_at_any_size() -> None:
    """P12, for jobs of 6 and 18 containers: at their start, and in a rollback."""
    for result in require_success("containers-of-4:0", "containers-of-12:0"):
        start, rollback = result["timeline"].split("an episode begins")
        callers = [part.count("is a new caller") for part in (start, rollback)]
        assert all(1 <= count <= 5 for count in callers), (result["seed"], callers)
