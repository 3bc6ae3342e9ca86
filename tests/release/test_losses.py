"""Only an upgrade step of a later release excuses a lost name, and a failure says which names to add."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.release import NEWEST, RELEASES
from tests.release.scenario import shape
from tests.support.release import losses
from tests.support.release.losses import Loss, assert_announced, lost_facts, lost_shapes, lost_values

CHANGELOG = f"""\
## 9.0.0 (unreleased)

- The code `in-prose` is gone.

### Upgrade steps

- Replace `cw-snapshot links --test` with `network test`.
- `stop` and `repo prune` no longer
  take `--grace`.
- `recover` is faster. `lab mend`, `healing=true` and `jobs[].too_old` are gone, and so is unquoted.
- Leave out `--to`.

## {NEWEST.version} ({NEWEST.commit})

### Upgrade steps

- `long-ago` is gone.

## {RELEASES[-2].version} ({RELEASES[-2].commit})
"""


@pytest.fixture(autouse=True)
def changelog(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "CHANGELOG.md").write_text(CHANGELOG)
    monkeypatch.setattr(losses, "CHANGELOG", tmp_path / "CHANGELOG.md")


def names(lost: Iterable[Loss]) -> set[str]:
    return {" & ".join(loss.names) for loss in lost}


@pytest.mark.parametrize("lost", ["links & --test", "repo prune & --grace", "lab mend", "healing", "too_old"])
def test_a_step_excuses_what_it_names(lost: str) -> None:
    assert_announced([Loss("a fact", tuple(lost.split(" & ")))])


@pytest.mark.parametrize(
    "lost", ["in-prose", "unquoted", "long-ago", "links", "recover & --to", "links & --tes", "old"]
)
def test_a_failure_says_what_to_add(lost: str) -> None:
    with pytest.raises(AssertionError, match=r"### Upgrade steps") as failure:
        assert_announced([Loss("a fact", tuple(lost.split(" & ")))])
    assert f"- `{lost.replace(' & ', '` and `')}`    (a fact)" in str(failure.value)


def test_an_older_release_has_the_steps_of_all_later_ones() -> None:
    assert_announced([Loss("a fact", ("long-ago",)), Loss("another", ("lab mend",))], RELEASES[-2])


def test_the_names_of_a_lost_surface() -> None:
    facts = ["--to takes a value", "--to is optional", "--json is a flag", "exits with 5"]
    then = {"cw-snapshot recover": facts, "cw-snapshot lab mend": ["--json is a flag"]}
    lost = lost_facts("commands", then, {"cw-snapshot recover": ["--json is a flag"]})
    assert names(lost) == {"recover & --to", "recover & 5", "lab mend"}
    assert names(lost_facts("errors", {"gone": [3], "kept": [3]}, {"kept": [4]})) == {"gone", "kept & 3"}
    assert names(lost_facts("api", {"take": ["takes stop"]}, {"take": []})) == {"take & stop"}
    assert names(lost_facts("settings", ["threads", "cache defaults to 0"], ["threads"])) == {"cache"}
    assert names(lost_facts("policy-file", [".policies[].hooks[] accepts string"], [])) == {"hooks"}


def test_the_names_of_lost_json() -> None:
    then = set(shape({"code": "former", "jobs": [{"id": "a", "agent": {"build": ""}}], "seconds": 1.5}))
    now = set(shape({"code": "new", "jobs": [{"id": "a", "added": 0}], "seconds": 1}))
    assert names(lost_shapes("ps", then, now)) == {"former", "agent"}
    assert names(lost_shapes("ps", then, set(shape(None)))) == {"ps"}


@pytest.mark.parametrize("now", [{"jobs": [{"id": "b", "too_old": True}]}, {"jobs": []}, {"jobs": None}])
def test_no_step_excuses_another_reading_of_stored_data(now: object) -> None:
    then = {"jobs": [{"id": "a", "too_old": True}]}
    assert_announced(lost_values(then, {"jobs": [{"id": "a", "added": 0}]}))
    with pytest.raises(AssertionError, match=r"Bring it back: \.jobs"):
        assert_announced(lost_values(then, now))
