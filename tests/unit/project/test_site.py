"""The manual builds as a site, and the pilot's examples are true."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from cw_snapshot.coordinator.policy.config.parser import parse_policy

PROJECT = Path(__file__).parents[3]
PILOT = sorted(PROJECT.glob("docs/pilot/*.md"))


def build(project: Path, *options: str | Path) -> subprocess.CompletedProcess[str]:
    command = [PROJECT / "scripts/site", "build", "--config-file", project / "mkdocs.yml", *options]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.merge
def test_the_site_has_every_page_and_refuses_a_broken_link(tmp_path: Path) -> None:
    done = build(PROJECT, "--site-dir", tmp_path / "site")
    assert done.returncode == 0, done.stderr
    searched = json.loads((tmp_path / "site/search/search_index.json").read_text())["docs"]
    locations = {entry["location"] for entry in searched}
    assert {"overview.html", "pilot/off.html", "reference/errors.html"} <= locations
    source_code = "source/deploy/prometheus-alerts.yaml.html"
    assert (tmp_path / "site" / source_code).exists() and source_code not in locations

    small = tmp_path / "small"
    (small / "docs").mkdir(parents=True)
    (small / "scripts").mkdir()
    shutil.copy(PROJECT / "scripts/site_hooks.py", small / "scripts")
    settings = (PROJECT / "mkdocs.yml").read_text().partition("\nnav:")[0]
    (small / "mkdocs.yml").write_text(f"{settings}\nnav: [Start: [README.md], Internals: []]\n")
    (small / "docs/README.md").write_text("# Manual\n\n[one](#gone), [two](../deploy/gone.yaml)\n")
    done = build(small)
    assert done.returncode != 0
    assert "#gone" in done.stderr and "gone.yaml" in done.stderr


def test_the_policy_files_of_the_pilot_are_valid() -> None:
    blocks = [
        found for page in PILOT for found in re.findall(r"(?ms)^ *```yaml\n(.*?)^ *```", page.read_text())
    ]
    blocks = [block for block in blocks if block.lstrip().startswith("version:")]
    assert len(blocks) >= 2
    for block in blocks:
        parse_policy(block, Path("policy.yaml"))


def test_the_alerts_of_the_pilot_exist() -> None:
    rules = (PROJECT / "deploy/prometheus-alerts.yaml").read_text()
    named = {name for page in PILOT for name in re.findall(r"`((?:[A-Z][a-z]+){2,})`", page.read_text())}
    schedulers_terms = {"GraceTime", "JobFileAppend", "KillWait", "MaxBatchRequeue", "RolledBack"}
    assert named - set(re.findall(r"alert: (\w+)", rules)) == schedulers_terms
