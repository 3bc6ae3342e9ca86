"""The files that the Helm chart reads."""

from __future__ import annotations

import re
from dataclasses import fields

import yaml

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.kubernetes.owners import chart_template
from tests.support.kubernetes.chart import DEPLOY


def test_the_policy_for_gpus_differs_only_in_that() -> None:
    plain = yaml.safe_load((DEPLOY / "policies/default.yaml").read_text())
    for policy in plain["policies"]:
        policy["gpu"] = True
    assert yaml.safe_load((DEPLOY / "policies/gpu.yaml").read_text()) == plain


def test_the_chart_has_the_table_of_owners() -> None:
    assert (DEPLOY / "templates/_owners.tpl").read_text() == chart_template(), (
        "run scripts/generate-reference"
    )


def test_the_chart_knows_every_setting() -> None:
    page = (DEPLOY.parents[1] / "docs/reference/settings.md").read_text()
    read = {f"CW_SNAPSHOT_{setting.name.upper()}" for setting in fields(Settings)}
    documented = set(re.findall(r"CW_SNAPSHOT_[A-Z_]+", page))
    assert (read | documented) - set((DEPLOY / "settings.txt").read_text().split()) == set()
