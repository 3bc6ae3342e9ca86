"""JSON documents only gain fields, and the release's state folder and settings file keep their meaning."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.engine import Engine
from tests.release import golden, scenario
from tests.release.installation import TODAY, Command

pytestmark = pytest.mark.root


@pytest.fixture
def cw(engine: Engine) -> Command:
    return Command(TODAY, engine)


def assert_nothing_lost(name: str, documents: dict[str, Any]) -> None:
    lost = []
    for step, facts in golden(name).items():
        today = set(scenario.shape(documents.get(step)))
        today |= {fact.replace(": integer", ": number") for fact in today}
        lost += [f"{step}: {fact}" for fact in facts if fact not in today]
    assert not lost, "\n".join(lost)


def leaves(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from leaves(inner, f"{path}.{key}")
    else:
        yield path, value


def test_documents_of_a_local_job(cw: Command) -> None:
    assert_nothing_lost("local", scenario.live(cw, "local"))

    # Durations fit into the whole. A busy machine may make them ascend once; times since the start always do.
    order = ["plan", "fetch", "skeleton", "pages", "go"]
    for _ in range(4):
        began = time.monotonic()
        phases = cw("restore", "latest:local")["phase_seconds"]
        assert list(phases) == order
        seconds = list(phases.values())
        assert min(seconds) >= 0
        assert sum(seconds) <= time.monotonic() - began
        if seconds != sorted(seconds):
            return
        cw("stop", "local")
    pytest.fail(f"phase_seconds of a local restore must be durations: {phases}")


@pytest.mark.lab
def test_documents_of_a_job_on_nodes(cw: Command) -> None:
    with cw.lab():
        documents = scenario.live(cw, "nodes", *scenario.NODES)
    assert_nothing_lost("nodes", documents)
    for step in ("take", "take --stop", "restore"):
        seconds = list(documents[step]["phase_seconds"].values())
        assert seconds == sorted(seconds), f"phase_seconds of {step} count from the beginning"


def test_a_state_folder_of_the_release(cw: Command) -> None:
    assert not set(leaves(golden("state-as-read"))) - set(leaves(scenario.read_golden_state(cw)))
    assert cw("run", "--job-id", "local", "--", "sleep", "3600")["incarnation"] == 2
    cw("take", "local")  # predicts from the old records


def test_a_settings_file_of_the_release(cw: Command) -> None:
    assert scenario.settings_of_a_take(cw).items() >= golden("config-as-read").items()
