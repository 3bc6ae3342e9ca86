"""Decisions about an allocation. tests/lab/test_slurm_spares.py has the real Slurm."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers import slurm_client, slurm_start_check
from cw_snapshot.coordinator.schedulers.choice import scheduler_of
from cw_snapshot.coordinator.schedulers.slurm_output import (
    parse_configuration,
    parse_cpus,
    parse_job,
    parse_nodes,
)
from cw_snapshot.errors import CwError

ASKED = "gres:gpu:8|N/A|N/A|N/A|OK"
JOB = f"7|0|0|RUNNING|a,b,c|a|main|(null)|lab|(null)|cpu=12,mem=1.50G,node=3|{ASKED}|h100|h200\n"
CONFIGURATION = """\
Configuration data as of 2026-01-31T12:00:00
GresTypes               = gpu,nic
SelectType              = select/cons_tres
SelectTypeParameters    = CR_CORE
"""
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
    shown = SimpleNamespace(stdout=CONFIGURATION.replace("cons_tres", "linear"))
    monkeypatch.setattr(slurm_client, "run", lambda *_: shown)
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
    ours.release(ours.spares(2, idle="cefgh"))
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


@pytest.mark.parametrize(
    ("asked", "without", "obstacle"),
    [
        ("gres:gpu:8|N/A|N/A|N/A|OK", "", "it has gres:gpu:8"),
        ("N/A|gres/gpu:h100:16|N/A|N/A|OK", "", "it has gres/gpu:h100:16"),
        ("N/A|N/A|gres:gpu:4|N/A|OK", "", "it has gres:gpu:4"),
        ("N/A|N/A|N/A|cpu=8,gres/gpu=10|USER", "", "it has gres/gpu=10"),
        ("N/A|N/A|N/A|N/A|NO", "", "it is exclusive, and slurm.conf has GresTypes=gpu,nic"),
        ("N/A|N/A|N/A|N/A|NO", "gpu,nic", ""),
        ("gres:gpu:0|N/A|N/A|cpu=8|OK", "", ""),
        ("gres:gpu:8|N/A|N/A|N/A|NO", "select/cons_tres", ""),
    ],
)
def test_which_jobs_slurm_cannot_expand(asked, without, obstacle):
    job = parse_job(JOB.replace(ASKED, asked))
    configuration = parse_configuration(CONFIGURATION.replace(without or "nothing", "(null)"))
    assert job.expansion_obstacle(configuration) == obstacle


def test_a_job_with_gpus_has_only_its_own_spares(tmp_path, changes, monkeypatch):
    monkeypatch.setattr(slurm_client, "run", lambda *_: SimpleNamespace(stdout=CONFIGURATION))
    ours = scheduler(tmp_path)
    assert ours.spares(1, idle="fc") == ["c"]
    for call in (
        lambda: ours.spares(2, idle="fc"),
        lambda: ours.spares(1, idle="f", plan_only=True),
        lambda: ours.spares(1, idle=""),
        lambda: ours.claim("e"),
    ):
        with pytest.raises(CwError, match=r"(?s)gres:gpu:8.*one node more.*scontrol requeue 7"):
            call()
    assert not changes


def test_commands_have_a_deadline_and_no_secrets(monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "x")
    assert "AWS_SECRET" not in slurm_client.run("answer", "env").stdout
    with pytest.raises(CwError, match="no answer within"):
        slurm_client.run("answer", "sleep", "600", limit=timedelta(milliseconds=10))


@settings(derandomize=True, deadline=None, max_examples=100)
@given(st.integers(0, 110), st.integers(0, 200), st.text("|\n 0²-+a", max_size=9))
def test_damaged_output(at, lost, noise):
    with suppress(ValueError):
        options = parse_job(JOB[:at] + noise + JOB[at + lost :]).expansion_options()
        assert all(option.startswith("--") and "\n" not in option for option in options)
    assert all(parse_configuration(CONFIGURATION[:at] + noise + CONFIGURATION[at + lost :]).values())
    with suppress(ValueError):
        assert all(cpus >= 0 for cpus in parse_cpus(f"a|8|\nb|{noise}|\n"[at % 9 :]).values())
    with suppress(ValueError):
        assert all(node.tiers for node in parse_nodes(NODES[:at] + noise + NODES[at + lost :]).values())


def test_what_an_allocation_does_not_cover(monkeypatch):
    def evidence(nodes, cpus):
        monkeypatch.setattr(slurm_client, "cpus_of", lambda _: cpus)
        return [finding.evidence for finding in slurm_start_check.findings("7", nodes)]

    monkeypatch.setenv("PATH", "/nonexistent")
    assert "squeue: No such file" in evidence("ab", 12)[0]
    monkeypatch.setattr(slurm_client, "job", lambda *_: parse_job(JOB))
    monkeypatch.setattr(slurm_client, "nodes_of", lambda job: job.hostlist.split(","))
    assert evidence("ab", 12) == []
    assert evidence("ab", 13) == ["Slurm job 7 has 12 of the 13 CPUs of its nodes"]
    assert evidence("adefghij", 12) == ["Slurm job 7 does not have d, e, f, g, h and 2 more"]
