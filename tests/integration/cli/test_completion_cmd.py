"""Completion: what it offers, and what a Tab does in real shells."""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from cw_snapshot.cli import shipped
from cw_snapshot.cli.main import COMMANDS, main
from cw_snapshot.cli.manual.completion import complete
from cw_snapshot.cli.manual.known_names import NameKind, known_names
from cw_snapshot.coordinator.config.cluster_file import SCHEMA
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.operations.recording import operation

pytestmark = pytest.mark.usefixtures("ended_job", "snapshot")


def offered(line: str) -> list[str]:
    kind, *found = complete(main, line.split(" "))
    return [one.partition("\t")[0] for one in found] if kind == "words" else ["FILES"]


def test_what_is_offered(snapshot: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usual = {"schema": SCHEMA, **dict.fromkeys(("authority", "certificate", "key"), "none")}
    (tmp_path / "cluster").write_text(json.dumps(usual | {"nodes": {"n1": "a:1", "m2": "b:1"}}))
    monkeypatch.setenv("CW_SNAPSHOT_CLUSTER", str(tmp_path / "cluster"))
    expected = {
        "": list(COMMANDS),
        "repo key a": ["add"],
        "take --st": ["--state-dir", "--stop"],
        "take --stop --name x ": ["done", "llama"],
        "take done ": [],
        "take --name ": [],
        "take --compression=s": ["--compression=small"],
        "restore ": [snapshot, "latest:llama"],
        "restore --repo=/nowhere ": [],
        "restore --config /nowhere ": [],
        "restore --files k": ["keep"],
        "restore --nodes n1,m": ["n1,m2"],
        "rm a b l": ["latest:llama"],
        "repo export a ": ["FILES"],
        "run -- python --j": ["FILES"],
        "lab up --node-count ": [],
        "rm-job done ": ["done", "llama"],
        "network ": ["test", "probe", "audit", "disable", "enable", "plugin-path"],
        "recover j --cluster /nowhere --spares ": [],
        "recover j --spares ": ["m2", "n1"],
        "undo ": [],
    }
    assert {line: offered(line) for line in expected} == expected


def test_snapshots_in_s3_are_known_from_records(state: Path) -> None:
    details = {"repository": "s3://b/p", "options": {"name": "good"}}
    with operation(Settings(state), "take", "far", details) as op:
        op.result = {"snapshot": "2026"}
    endpoint = "?endpoint=http://127.0.0.1:1"
    assert offered(f"show --repo s3://b/p{endpoint} ") == ["2026", "good", "latest:far"]
    assert offered(f"show --repo s3://b/other{endpoint} ") == offered("show g") == []
    assert offered("abort ") == [op.folder.name, "latest"]


def test_only_plain_names_reach_the_command_line(repository: Path, snapshot: str) -> None:
    (repository / "snapshots" / "llama" / "2; echo x").touch()
    assert offered("show 2") == [snapshot]


def test_a_file_that_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    os.mkfifo(tmp_path / "cluster")
    monkeypatch.setenv("CW_SNAPSHOT_CLUSTER", str(tmp_path / "cluster"))
    assert known_names(NameKind.NODE, {}, timedelta(milliseconds=10)) == []
    (tmp_path / "cluster").write_text("")  # ends the search


WORD = st.sampled_from(["--", "-", "--repo", "--nodes=,", "--json=", "--config", "key", "up"]) | st.text(
    max_size=3
)


@pytest.mark.slow
@settings(derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.sampled_from(list(COMMANDS)), st.lists(WORD, max_size=4))
def test_any_line_gets_an_answer(command: str, words: list[str]) -> None:
    assert complete(main, [command, *words])[0] in ("words", "files")


SHELLS = {
    "bash": ("bash --norc -i", "source <(cw-snapshot completion bash)"),
    "zsh": ("zsh -f -i", "bindkey -e; fpath+=($PWD/zsh/site-functions); autoload compinit; compinit -u -D"),
    "fish": ("fish --no-config -i", "set fish_autosuggestion_enabled 0; source fish/vendor_completions.d/*"),
}
TYPED = {
    "resto\tlatest:l\t": "restore latest:llama",
    "take --compression=s\t--key-file=uniq\t": "take --compression=small --key-file=unique",
    "take --repo /nowhere \t": "take --repo /nowhere done",
}


@pytest.mark.slow
@pytest.mark.parametrize("shell", SHELLS)
def test_tab_in_a_shell(shell: str, tmp_path: Path) -> None:
    shipped.write(tmp_path)
    (tmp_path / "unique").touch()
    (tmp_path / ".local/share/fish/generated_completions").mkdir(parents=True)  # or fish reads all man pages
    command, loading = SHELLS[shell]
    variables = {
        "HOME": str(tmp_path),
        "TERM": "dumb",
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    ours, theirs = os.openpty()
    process = subprocess.Popen(
        ["setsid", "--ctty", *command.split()],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        cwd=tmp_path,
        env=os.environ | variables,
    )
    result, screen = tmp_path / "result", b""
    result.touch()
    # Ctrl-A goes to the start of the completed line, so that it is echoed and not run.
    keys = [loading, *(f"cw-snapshot {typed}\x01echo >>result " for typed in TYPED), "exit\n"]
    try:
        os.write(ours, "\n".join(keys).encode())
        while process.poll() is None:
            if select.select([ours], [], [], 0.1)[0]:
                screen += os.read(ours, 4096)
    finally:
        process.kill()
        process.wait()
        os.close(ours)
        os.close(theirs)
    assert result.read_text().splitlines() == [f"cw-snapshot {line}" for line in TYPED.values()], screen
