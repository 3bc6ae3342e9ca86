"""Commands, options, exit codes, settings and module paths of the release are still there."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.release import golden
from tests.release.installation import TODAY, output_of, surface_of

ON_PURPOSE: dict[str, str] = {}
"""What the release had and we do not, with the reason."""


def test_commands_errors_and_settings_stay() -> None:
    today = surface_of(TODAY)
    lost = {f"setting {name}" for name in golden("settings") if name not in today["settings"]}
    for part in ("commands", "errors"):
        for name, facts in golden(part).items():
            lost |= {f"{name}: {fact}" for fact in facts if fact not in today[part].get(name, ())}
    assert lost == set(ON_PURPOSE)


@pytest.mark.parametrize("module", ["node_worker", "policy.keeping", "policy.webhook"])
def test_running_agents_and_policy_runners_find_their_programs(module: str) -> None:
    """Without input each fails in its `main`. A shim that only imports would succeed."""
    words = [TODAY, "-I", "-m", f"cw_snapshot.coordinator.{module}"]
    done = subprocess.run(words, input="", capture_output=True, text=True, check=False)
    assert ", in main\n" in done.stderr, done.stderr


def test_the_documented_way_to_the_net_plugin() -> None:
    program = "from cw_snapshot.snapshot.native import net_plugin; print(net_plugin(), end='')"
    assert Path(output_of(TODAY, "-I", "-c", program)).is_file()
