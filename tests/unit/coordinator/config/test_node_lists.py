"""A list of nodes means the same on a command line, in the cluster file and in the policy file."""

from __future__ import annotations

import json
from pathlib import Path

import click
import pytest

from cw_snapshot.cli.base.nodes_option import NodeNames
from cw_snapshot.cli.main import main
from cw_snapshot.coordinator.admin.setup.hosts import parse_hosts
from cw_snapshot.coordinator.config.cluster_file import SCHEMA, ClusterFile
from cw_snapshot.coordinator.config.node_lists import parse
from cw_snapshot.coordinator.policy.config.model import PolicyOptions


def cluster_file(**keys: object) -> ClusterFile:
    nodes = {name: f"host:{port}" for port, name in enumerate(("g01", "g02", "g03", "odd[1]"), 1)}
    usual = {"schema": SCHEMA, "nodes": nodes, **dict.fromkeys(("authority", "certificate", "key"), "none")}
    return ClusterFile.parse(json.dumps(usual | keys).encode(), Path("cluster.json"))


@pytest.mark.parametrize("text", ["g01,g03", "g01\ng03\n", "g01 g03", "g01, g03", "g[01,03]", "g[01-01] g03"])
def test_every_reader_agrees(text: str) -> None:
    meant = ["g01", "g03"]
    assert NodeNames().convert(text, None, None) == meant
    assert list(parse_hosts([text])) == meant
    assert PolicyOptions.model_validate({"spares": [text]}).spares == meant
    file = cluster_file(spares=[text], witnesses=[text], zones={text: "a"})
    assert (file.spares, file.witnesses, tuple(file.zones)) == (tuple(meant),) * 3
    assert not file.warnings


def test_a_bad_range_leaves_the_other_spares() -> None:
    file = cluster_file(spares=["g[02-01]", "g[03-04]", "odd[1]", ""])
    assert file.spares == ("g03", "odd[1]")
    malformed, unknown, empty = file.warnings
    assert "rising range" in malformed and "g04" in unknown and "is not among" in empty


def test_the_limit_counts_the_whole_list() -> None:
    with pytest.raises(ValueError, match="the limit on hosts"):
        parse("a[1-9000],b[1-9000]")


@pytest.mark.parametrize("name", ["run", "stop", "settle", "recover", "restore"])
def test_repeatable_options_take_lists(name: str) -> None:
    command = main.get_command(click.Context(main), name)
    words = ["--assume-dead", "g[1-2]", "--assume-dead", "g2 g3"]
    ctx = command.make_context(name, words, resilient_parsing=True)
    assert ctx.params["assume_dead"] == ("g1", "g2", "g3")
