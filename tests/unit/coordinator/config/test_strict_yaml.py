"""What YAML 1.1 makes of plain words must not reach a policy or a setting."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.settings import SettingsError, load_settings
from cw_snapshot.coordinator.config.strict_yaml import read_yaml
from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.parser import PolicyFileError, parse_policy, read_policy

POLICY = """\
version: 1
policies:
  - name: {name}
    selector: {{job_id: {job}, labels: {{run: {label}}}}}
    schedule: {{every: {every}}}
    paused: {paused}
    retention: {{keep_last: {count}}}
"""
CLEAN = {"name": "a", "job": "b", "label": "c", "every": "30m", "paused": "false", "count": "10"}


def policy(**words: str) -> PolicyDocument:
    return parse_policy(POLICY.format(**CLEAN | words), Path("policy.yaml"))


@pytest.mark.parametrize(
    "word", ["on", "off", "yes", "NO", "true", "010", "1e3", "2026-01-02", "12:30:00", "0x1f", "1_0"]
)
def test_a_plain_word_is_a_name_as_it_is_written(word: str) -> None:
    quoted = f'"{word}"'
    assert policy(job=word, label=word) == policy(job=quoted, label=quoted)
    if ":" not in word:
        assert policy(name=word).policies[0].name == word


@pytest.mark.parametrize(
    ("words", "clean"),
    [
        ({"count": "010"}, {"count": "10"}),
        ({"count": "1_0"}, {"count": "10"}),
        ({"every": "1_800"}, {"every": "30m"}),
        ({"every": "1.8e+3"}, {"every": "30m"}),
        ({"every": "1800.0"}, {"every": "30m"}),
        ({"every": "01800"}, {"every": "30m"}),
        ({"paused": "off"}, {}),
        ({"paused": "No"}, {}),
        ({"paused": "on"}, {"paused": "true"}),
        ({"paused": "yes"}, {"paused": "true"}),
    ],
)
def test_numbers_and_truths(words: dict[str, str], clean: dict[str, str]) -> None:
    assert policy(**words) == policy(**clean)


@pytest.mark.parametrize(
    ("every", "fix"),
    [
        ("1:30", "write 90m for hours and minutes, 90s for minutes and seconds"),
        ("0:30:00", "write 30m"),
        ("1:00:05", "write 3605s"),
        ("1h30m", "write 90m"),
        ("1d 12h", "write 36h"),
    ],
)
def test_times_of_several_parts_are_refused_with_the_right_spelling(every: str, fix: str) -> None:
    with pytest.raises(PolicyFileError) as told:
        policy(every=every)
    where, what = "policy.yaml:5: policies[0].schedule.every", "is not a duration such as 500ms, 5s, 2m or 7d"
    assert told.value.evidence == [f"{where}: {every!r} {what}; {fix}"]


@pytest.mark.parametrize(
    ("before", "after", "line", "fix"),
    [
        ("    paused", "\tpaused", 6, "a tab; YAML wants spaces"),
        ("job_id: b", "job_id: *", 4, "has to be quoted"),
        ("job_id: b", "job_id: *llama", 4, "has to be quoted"),
        ("version: 1", "version:1", 2, "a space after its colon"),
    ],
)
def test_what_yaml_refuses_is_told_with_its_fix(before: str, after: str, line: int, fix: str) -> None:
    text = POLICY.format(**CLEAN)
    assert before in text
    with pytest.raises(PolicyFileError) as told:
        parse_policy(text.replace(before, after), Path("policy.yaml"))
    assert told.value.evidence[0].startswith(f"policy.yaml:{line}: ")
    assert fix in told.value.evidence[0]


def test_files_of_other_systems(tmp_path: Path) -> None:
    path = tmp_path / "policy.yaml"
    path.write_bytes(b"\xef\xbb\xbf" + POLICY.format(**CLEAN).replace("\n", "\r\n").encode())
    assert read_policy(path) == policy()
    config = tmp_path / "config.yaml"
    config.write_bytes(b"\xef\xbb\xbfrepository: /x\r\nthreads: 010\r\nkeep_operations: 1_000\r\n")
    settings = load_settings({}, {}, config)
    assert (settings.repository, settings.threads, settings.keep_operations) == ("/x", 10, 1000)


def test_anchors_and_merges_stay() -> None:
    assert read_yaml("a: &a {x: 1, y: 2}\nb: {<<: *a, y: 3}\n")[1]["b"] == {"x": "1", "y": "3"}
    assert read_yaml("a:\nb: ~\nc: null\nd: '~'\n")[1] == {"a": None, "b": None, "c": None, "d": "~"}


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("threads: 2\nmax_pause: 1:30\n", ":2: max_pause: '1:30' is not a duration"),
        ("threads: 2\nthreads: 3\n", ":2: threads: appears twice"),
        ("threads: 2\nrepository: ~\n", ":2: repository: has no value"),
        ("key_file:\n", ":1: key_file: has no value"),
        ("\n\tthreads: 2\n", ":2: found character '\\t' that cannot start any token (a tab"),
        ("repository:/x\n", ": is not a mapping: each line is NAME: VALUE, with a space after the colon"),
        ("threads: on\n", ":1: threads: 'on' is not a number"),
        ("no: 1\n", ":1: there is no setting 'no'"),
    ],
)
def test_mistakes_in_settings_name_line_and_value(tmp_path: Path, text: str, told: str) -> None:
    config = tmp_path / "config.yaml"
    config.write_text(text)
    with pytest.raises(SettingsError) as caught:
        load_settings({}, {}, config)
    assert f"{config}{told}" in caught.value.evidence[0]


def test_settings_that_are_right(tmp_path: Path) -> None:
    config = tmp_path / "config.yaml"
    config.write_text("max_pause: 2.5\nlimit_memory: 1.0e+9\nkey_file: ''\nrepository: 2026-01-02\n")
    settings = load_settings({}, {}, config)
    assert (settings.max_pause, settings.limit_memory) == (timedelta(seconds=2.5), 10**9)
    assert settings.key_file is None
    assert settings.repository == str(Path("2026-01-02").absolute())
