"""The generated reference pages are current and complete."""

from __future__ import annotations

from dataclasses import fields
from pathlib import Path

from cw_snapshot.cli.main import main
from cw_snapshot.cli.manual.reference import pages
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.policy.config.model import MigrateConfig, RecoverConfig
from tests.release import offered
from tests.support.release.losses import Loss, assert_announced

FOLDER = Path(__file__).parents[3] / "docs/reference"


def test_the_pages_are_current() -> None:
    stale = [name for name, text in pages(main).items() if (FOLDER / name).read_text() != text]
    assert not stale, "run scripts/generate-reference"


def test_every_released_error_code_is_listed() -> None:
    page = (FOLDER / "errors.md").read_text().partition("## Error codes")[2].partition("\n## ")[0]
    released = offered("errors").keys() - {"cw"}  # the base class
    assert_announced(Loss("not in errors.md", (code,)) for code in released if f"\n| `{code}` | " not in page)


def test_every_setting_and_key_for_healing_is_described() -> None:
    page = (FOLDER / "all-settings.md").read_text()
    assert [field.name for field in fields(Settings) if f"\n| `{field.name}` |" not in page] == []
    page = (FOLDER / "healing-keys.md").read_text()
    keys = RecoverConfig.model_fields | MigrateConfig.model_fields
    assert [key for key in keys if f"**`{key}`**" not in page] == []
