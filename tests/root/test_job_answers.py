"""Root does not believe whatever answers on a control socket."""

from __future__ import annotations

import secrets
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.snapshot.gpu.nccl import plugin_control as net_control
from tests.support.engine import Engine, eventually

pytestmark = pytest.mark.root


@pytest.fixture
def plugin() -> list[str]:
    program = Path(__file__).parents[1] / "support/jobs/false_plugin.py"
    return [sys.executable, str(program), str(secrets.randbits(48))]


def beside(engine: Engine, *command: str) -> int:
    process = engine.other_process(command, stdout=subprocess.PIPE)
    assert process.stdout
    with process.stdout:
        assert process.stdout.readline() == b"ready\n"
    return process.pid


def test_bad_answers_are_reported_and_hide_no_other(engine: Engine, plugin: list[str]) -> None:
    kinds = ["poses", "long", "deep", "list", "shape", "error"]
    engine.job("liar", [*plugin, *kinds])
    eventually("all listen", lambda: len(engine.log("liar")) == len(kinds))
    found = engine.ok("links", "liar", "--json").json
    assert [(link["pid"], link["nic"]) for link in found["links"]] == [(engine.root("liar"), "eth9")]
    for why in ("more than 4 MiB", "nested", "not a JSON object", "not the net plugin's", "refused"):
        assert sum(why in message for message in found["silent"]) == 1, why


def test_a_stranger_does_not_speak_for_a_job(engine: Engine, plugin: list[str]) -> None:
    engine.job("quiet", [*plugin, "holds"])
    eventually("it has its socket", lambda: engine.log("quiet"))
    stranger = beside(engine, *plugin, "poses")
    found = engine.ok("links", "quiet", "--json").json
    assert not found["links"]
    assert f"pid {stranger}, uid 65534" in found["silent"][0]


def test_patience_is_for_the_whole_answer(engine: Engine, plugin: list[str]) -> None:
    with pytest.raises(net_control.PluginSilentError, match="timed out"):
        net_control.request(beside(engine, *plugin, "drips"), "stats", timedelta(seconds=0.3))


def test_other_sockets_may_have_any_name(engine: Engine, plugin: list[str]) -> None:
    assert net_control.request(beside(engine, "unshare", "--net", *plugin, "bytes"), "stats") is None
