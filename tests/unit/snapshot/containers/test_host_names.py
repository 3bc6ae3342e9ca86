"""The names of a job's earlier pods."""

from __future__ import annotations

from cw_snapshot.snapshot.containers.host_names import added_lines, own_names


def hosts_of(name: str, *addresses: str) -> str:
    own = "".join(f"{address}\t{name}.svc\t{name}\n" for address in addresses)
    return f"# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n\n{own}10.9.9.9 alias # comment\n"


def test_each_pod_knows_the_names_of_all_before_it():
    earlier = own_names(hosts_of("a", "10.0.0.1"), {"eth0": ["10.0.0.1"]})
    assert earlier == ["a.svc", "a"]
    interfaces = {"eth0": ["10.0.0.2", "fd00::2"], "net1": ["192.168.0.2"]}
    hosts = hosts_of("b", "10.0.0.2", "fd00::2")
    added = added_lines(hosts, interfaces, earlier)
    assert added == "10.0.0.2\ta.svc\nfd00::2\ta.svc\n10.0.0.2\ta\nfd00::2\ta\n"
    assert own_names(hosts + added, interfaces) == ["b.svc", "b", "a.svc", "a"]


def test_a_name_that_resolves_or_is_none_is_not_added():
    earlier = ["a", "alias", "localhost", "x\n1.2.3.4 y", "two words", ""]
    assert not added_lines(hosts_of("a", "10.0.0.2"), {"eth0": ["10.0.0.2"]}, earlier)
