"""criu's commands that lock a connection, sent by netlink to the real kernel."""

from __future__ import annotations

import os
import re
import subprocess
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

pytestmark = pytest.mark.root

TABLE = "inet CRIU-0123456789abcdef01234"
CREATE = f"create table {TABLE}"
LIST = f"list table {TABLE}"
PORTS = st.integers(0, 65535)
CONNECTIONS = st.one_of(st.tuples(st.ip_addresses(v=v), PORTS, st.ip_addresses(v=v), PORTS) for v in (4, 6))

Address = IPv4Address | IPv6Address


def add_set(version: int, more: str = "") -> str:
    end = f"ipv{version}_addr . inet_service"
    return f"add set {TABLE} conns{version} {{ type {end} . {end};{more} }}"


def lock(source: Address, source_port: int, target: Address, target_port: int) -> str:
    key = f"{source} . {source_port} . {target} . {target_port}"
    return f"add element {TABLE} conns{source.version} {{ {key} }}"


def run(driver: Path, *commands: str, mode: str = "run", active: bool = True) -> list[str]:
    variables = os.environ | ({"CW_COW_JOURNAL": "0"} if active else {})
    return subprocess.check_output([driver, mode, *commands], env=variables, text=True).splitlines()


def elements(lines: list[str]) -> set[str]:
    return set(re.findall(r"\S+ \. \d+ \. \S+ \. \d+", "\n".join(lines)))


def setup() -> list[str]:
    """The commands with which criu builds its table."""
    commands = [CREATE, add_set(4), add_set(6)]
    for hook in ("output", "input"):
        commands += [
            f"add chain {TABLE} {hook} {{ type filter hook {hook} priority 0; }}",
            f"add rule {TABLE} {hook} meta mark 0xC114 accept",
            f"add rule {TABLE} {hook} ip saddr . tcp sport . ip daddr . tcp dport @conns4 drop",
            f"add rule {TABLE} {hook} ip6 saddr . tcp sport . ip6 daddr . tcp dport @conns6 drop",
        ]
    return commands


ONE = (IPv4Address("10.0.0.1"), 1, IPv4Address("10.0.0.2"), 2)


@settings(max_examples=10, deadline=None, derandomize=True)
@given(st.lists(CONNECTIONS, min_size=1, max_size=30))
def test_the_sets_are_those_that_libnftables_makes(
    drivers: dict[str, Path], connections: list[tuple[Address, int, Address, int]]
) -> None:
    """Each connection comes twice, as when the job has both its ends."""
    locks = [command for c in connections * 2 for command in (lock(*c), lock(*c[2:], *c[:2]))]
    commands = [*setup(), *locks, LIST]
    ours = run(drivers["lock"], *commands)
    assert ours.count("ok") == len(commands)
    assert elements(ours) == elements(run(drivers["lock"], *commands, active=False)) != set()


def test_both_directions_are_locked_when_the_first_command_returns(drivers: dict[str, Path]) -> None:
    assert elements(run(drivers["lock"], CREATE, add_set(4), lock(*ONE), LIST)) == {
        "10.0.0.1 . 1 . 10.0.0.2 . 2",
        "10.0.0.2 . 2 . 10.0.0.1 . 1",
    }


def test_the_table_is_the_one_that_libnftables_makes(drivers: dict[str, Path]) -> None:
    assert run(drivers["lock"], *setup(), LIST) == run(drivers["lock"], *setup(), LIST, active=False)


@pytest.mark.parametrize(
    ("command", "said"),
    [
        pytest.param(f"delete table {TABLE}", "ok", id="no connection needs no table"),
        pytest.param(lock(*ONE), "failed", id="the first lock creates it"),
        pytest.param(f"add rule {TABLE} input drop", "failed", id="so does a rule that drops packets"),
    ],
)
def test_the_table_is_created_when_it_is_needed(drivers: dict[str, Path], command: str, said: str) -> None:
    """Without root every command fails that reaches the kernel."""
    lines = run(drivers["lock"], "powerless", *setup(), command)
    assert lines[: 1 + len(setup())] == ["ok"] * (1 + len(setup()))
    assert lines[-1] == said
    assert lines[-2].endswith("the table could not be created") == (said == "failed")


@pytest.mark.parametrize(
    ("before", "why"),
    [
        ([], "No such file or directory"),
        ([add_set(4, " size 1;")], "Too many open files in system"),
        ([add_set(4), LIST, "powerless"], "Operation not permitted"),
    ],
)
def test_the_kernels_refusal_fails_both_directions(
    drivers: dict[str, Path], before: list[str], why: str
) -> None:
    there, back = lock(*ONE), lock(*ONE[2:], *ONE[:2])
    assert run(drivers["lock"], CREATE, *before, there, back)[-4:] == [
        f"Error (cw_cow): nftables: {there}: {why}",
        "failed",
        f"Error (cw_cow): nftables: {back}: {why}",
        "failed",
    ]


@settings(max_examples=25, deadline=None, derandomize=True)
@given(CONNECTIONS, st.text("0123456789abcdef:.,{} -%x", min_size=1, max_size=300))
def test_other_commands_are_left_to_libnftables(
    drivers: dict[str, Path], connection: tuple[Address, int, Address, int], noise: str
) -> None:
    whole = lock(*connection)
    others = [whole[:end] for end in range(len(whole))] + [whole + noise, lock(*connection[:3], 65536)]
    damaged = [whole[:at] + noise + whole[at:] for at in range(len(whole))]  # for the sanitizers
    said = run(drivers["lock"], whole, *others, *damaged, mode="parse")
    assert said[: 1 + len(others)] == ["ok"] + ["failed"] * len(others)
