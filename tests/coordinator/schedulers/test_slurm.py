"""Decisions about an allocation. tests/lab/test_slurm_spares.py has the real Slurm."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.records.cluster_records import ClusterJob
from cw_snapshot.coordinator.schedulers import scheduler_of, slurm_client
from cw_snapshot.coordinator.schedulers.slurm_facts import parse_job, parse_nodes
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.errors import CwError

JOB = "7|0|0|RUNNING|a,b,c|a|main|(null)|lab|(null)|cpu=12,mem=1.50G,node=3|gres:gpu:8|h100|h200\n"
NODES = """\
a|main|5|allocated|none
b|main|5|allocated|none
c|main|5|allocated|none
d|main|5|allocated|none
e|main|5|allocated|none
e|filler|1|allocated|none
f|main|5|idle|none
g|main|5|down+powered_down|fan | psu
and more
h|other|5|idle|none
"""


@pytest.fixture
def changes(monkeypatch):
    made = []
    monkeypatch.setattr(slurm_client, "job", lambda *_: parse_job(JOB))
    monkeypatch.setattr(slurm_client, "nodes", lambda: parse_nodes(NODES))
    monkeypatch.setattr(slurm_client, "nodes_of", lambda job: job.hostlist.split(","))
    monkeypatch.setattr(slurm_client, "drain", lambda node, _: made.append(f"drain {node}"))
    monkeypatch.setattr(slurm_client, "shrink", lambda _, nodes: made.append(f"drop {''.join(nodes)}"))
    monkeypatch.setattr(slurm_client, "expand", lambda *w: made.append(f"not {''.join(w[2])}") or ["f"])
    return made


def scheduler(folder, number="7", nodes="ab", owner=""):
    job = ClusterJob("j", 1, list(nodes), [], "", labels={"slurm.job": number}, owner=owner)
    return scheduler_of(job, Settings(folder))


def test_own_nodes_come_first_and_are_kept(tmp_path, changes):
    ours = scheduler(tmp_path)
    assert ours.spares(4, idle="hgdefc", plan_only=True) == list("cfed")
    assert ours.spares(1, idle="fc") == ["c"]
    ours.leave("b", None)
    assert not changes
    ours.give_back(ours.spares(2, idle="cefgh"))
    ours.leave("a", "the batch host")
    ours.leave("b", "fan")
    assert changes == ["not abcdgh", "drop f", "drain a", "drain b", "drop b"]


@pytest.mark.parametrize("wrong", [{"owner": "uid:5"}, {"number": "7,8"}, {"nodes": "d"}])
def test_another_allocation_is_left_alone(tmp_path, changes, wrong):
    ours = scheduler(tmp_path, **wrong)
    for call in (lambda: ours.spares(1, idle="f"), lambda: ours.claim("c"), lambda: ours.leave("b", "x")):
        with pytest.raises(CwError, match="Slurm job"):
            call()
    assert not changes


@pytest.mark.usefixtures("changes")
def test_down_is_not_off(tmp_path):
    state = scheduler(tmp_path).states("g")["g"]
    assert (state.off, state.draining, state.reason) == (False, True, "fan | psu")


def test_a_spare_is_like_the_other_nodes():
    options = " ".join(parse_job(JOB).expansion_options())
    assert (
        options == "--dependency=expand:7 --partition=main --account=lab "
        "--cpus-per-task=4 --mem=512 --gres=gpu:8 --constraint=h100|h200"
    )


def test_commands_have_a_deadline_and_no_secrets(monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "x")
    assert "AWS_SECRET" not in slurm_client.run("answer", "env").stdout
    with pytest.raises(CwError, match="no answer within"):
        slurm_client.run("answer", "sleep", "600", limit=timedelta(milliseconds=10))


@settings(derandomize=True, deadline=None, max_examples=100)
@given(st.integers(0, 90), st.integers(0, 200), st.text("|\n 0²-+a", max_size=9))
def test_damaged_output(at, lost, noise):
    with suppress(ValueError):
        options = parse_job(JOB[:at] + noise + JOB[at + lost :]).expansion_options()
        assert all(option.startswith("--") and "\n" not in option for option in options)
    with suppress(ValueError):
        assert all(node.tiers for node in parse_nodes(NODES[:at] + noise + NODES[at + lost :]).values())
