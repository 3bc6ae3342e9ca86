"""The parser of the cluster file."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.config.cluster_file import (
    SCHEMA,
    STORE_SCHEMA,
    ClusterFile,
    ClusterFileError,
    EtcdConfig,
    KubernetesConfig,
    KubernetesServer,
)

OUTSIDE = {"namespace": "cw", "authority": "k.pem", "token_file": "/token"}

PATH = Path("/etc/c/cluster.json")
USUAL = {
    "schema": SCHEMA,
    "authority": "ca.pem",
    "certificate": "own.pem",
    "key": "/own.key",
    "nodes": {"n1": "one:7431", "n2": "[fd00::2]:7431"},
}


def parsed(**keys: Any) -> ClusterFile:
    return ClusterFile.parse(json.dumps(USUAL | keys).encode(), PATH)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_as_editors_save_it(encoding: str) -> None:
    data = json.dumps(USUAL, indent="\t").replace("\n", "\r\n").encode(encoding)
    tls = (Path("/etc/c/ca.pem"), Path("/etc/c/own.pem"), Path("/own.key"))
    assert ClusterFile.parse(data, PATH) == ClusterFile(
        PATH, {"n1": "one:7431", "n2": "[fd00::2]:7431"}, *tls
    )


@pytest.mark.parametrize(
    ("keys", "warning"),
    [
        ({"spare": ["n2"]}, "spare: there is no such key; is spares meant?"),
        ({"spares": ["n2", "n11"]}, "spares: 'n11' is not among the names from `nodes`; is n1 meant?"),
        ({"witnesses": ["n2", "n2"]}, "witnesses: n2 appears twice"),
        ({"nodes": {"a": "h:1", "b": "H:1"}}, "nodes.b: H:1 is also the address of a"),
        ({"nodes": {"a": "h:74310"}}, "nodes.a: the port 74310 is not between 1 and 65535"),
        ({"nodes": {"a ": "h:1"}}, "nodes.'a ': a name can't be empty, or have a space, slash or comma"),
        ({"node_states": None}, "node_states: None is not a path"),
    ],
)
def test_what_earlier_releases_accepted_is_one_warning(keys: dict[str, Any], warning: str) -> None:
    assert parsed(**keys).warnings == (warning,)


def test_a_warning_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (path := tmp_path / "cluster.json").write_text('{"nodes": {}, ' + json.dumps(USUAL)[1:])
    assert ClusterFile.read(path).warnings and not caplog.messages
    assert ClusterFile.load(path).nodes == ClusterFile.load(path).nodes == USUAL["nodes"]
    assert caplog.messages == [f"warning: {path}: nodes: appears twice; the last one counts"]


def test_stores() -> None:
    etcd = {"endpoints": ["https://a:2379/", "b:2379"], "prefix": "ours/one/", "authority": "etcd.pem"}
    assert parsed(schema=STORE_SCHEMA, store={"etcd": etcd}).store == EtcdConfig(
        ("a:2379", "b:2379"), "/ours/one", Path("/etc/c/etcd.pem"), Path("/etc/c/own.pem"), Path("/own.key")
    )
    in_pods = parsed(schema=STORE_SCHEMA, store={"kubernetes": {"namespace": "cw"}})
    assert in_pods.store == KubernetesConfig("cw")
    for url, at in {
        "https://[::1]:6443/": ("::1", 6443),
        "https://api.example ": ("api.example", 443),
    }.items():
        outside = parsed(schema=STORE_SCHEMA, store={"kubernetes": OUTSIDE | {"server": url}})
        assert outside.store.server == KubernetesServer(*at, Path("/etc/c/k.pem"), Path("/token"))


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ({"schema": SCHEMA, "store": {"kubernetes": {"namespace": "cw"}}}, "store: needs"),
        ({"stor": {}}, "is store meant"),
        ({"store": None}, "store: must be either"),
        ({"store": {"ectd": {}}}, "is etcd meant"),
        ({"store": {"etcd": {"endpoints": ["a:1"], "prefx": "/a"}}}, "is prefix meant"),
        ({"store": {"etcd": {"endpoints": ["a:1"], "prefix": "/"}}}, "prefix: '/' is not"),
        ({"store": {"etcd": {"endpoints": ["a:1"], "key": "k"}}}, "give both"),
        ({"store": {"etcd": {"endpoints": ["http://a:1"]}}}, "with TLS"),
        ({"store": {"etcd": {"endpoints": "a:1"}}}, "must list"),
        ({"store": {"kubernetes": {"namespace": "a/b"}}}, "not a namespace"),
        ({"store": {"kubernetes": OUTSIDE}}, "give `server`"),
        ({"store": {"kubernetes": OUTSIDE | {"server": "http://a:1"}}}, "is not https://"),
        ({"store": {"kubernetes": OUTSIDE | {"server": "https://a:65536"}}}, "is not https://"),
        ({"store": {"kubernetes": OUTSIDE | {"server": "https://a", "token_file": 1}}}, "is not a path"),
    ],
)
def test_no_slip_leads_to_another_store(keys: dict[str, Any], error: str) -> None:
    with pytest.raises(ClusterFileError, match=error):
        parsed(**{"schema": STORE_SCHEMA} | keys)


@pytest.mark.parametrize(
    ("text", "why"),
    [(" ", "is empty"), ('{\n"a": 1,}', "line 2.*no comma"), ("{ # x\n}", "no comments"), ("[]", "object")],
)
def test_syntax_errors_name_their_cause(text: str, why: str) -> None:
    with pytest.raises(ClusterFileError, match=why):
        ClusterFile.parse(text.encode(), PATH)


def test_it_imports_nothing_slow() -> None:
    program = "import sys, cw_snapshot.coordinator.config.cluster_file; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not {"grpc", "pydantic", "cryptography", "numpy"} & set(modules)


WORDS = st.sampled_from(
    [*USUAL, "endpoints", "prefix", "namespace", "n1", "h:1", "~no such user", "\0", "\ud800", "", "a\nb"]
) | st.text(max_size=5)
VALUES = st.recursive(
    WORDS | st.none() | st.integers(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(WORDS, inner, max_size=3),
    max_leaves=6,
)
STORES = st.dictionaries(st.sampled_from(["etcd", "kubernetes"]), VALUES, max_size=1)
KEYS = st.sampled_from([*USUAL, "spares", "witnesses", "node_states", "store", "other"])


@settings(max_examples=200, derandomize=True, deadline=None)
@given(st.dictionaries(KEYS, VALUES | STORES, max_size=2), st.integers(0, 150), st.binary(max_size=2))
def test_any_content_is_refused_or_consistent(keys: dict[str, Any], at: int, noise: bytes) -> None:
    data = json.dumps(USUAL | {"schema": STORE_SCHEMA} | keys).encode()
    for content in (data, data[:at] + noise + data[at + 1 :]):
        with suppress(ClusterFileError):
            file = ClusterFile.parse(content, PATH)
            assert {*(file.spares or ()), *(file.witnesses or ())} <= set(file.nodes)
            assert all(":" in address for address in file.nodes.values())
            assert (file.store is not None) == ("store" in json.loads(content))
            assert all(warning.isprintable() for warning in file.warnings)


@pytest.mark.parametrize("key", ["spares", "zones"])
def test_the_limit_on_names_counts_for_a_whole_list(key: str) -> None:
    ranges = [f"rack{rack}-[1-9000]" for rack in range(20)]
    warnings = parsed(**{key: ranges if key == "spares" else dict.fromkeys(ranges, "a")}).warnings
    assert "more than 16384 names" in warnings[0] and len(warnings) == 9001


def test_a_range_does_not_multiply_a_long_name() -> None:
    (warning,) = parsed(spares=["x" * 300 + "[1-99]"]).warnings
    assert "255 characters" in warning


def test_a_range_as_the_name_of_a_node() -> None:
    assert "is read as one node" in parsed(nodes={"gpu[01-08]": "gpu:7431"}).warnings[0]


def test_a_file_is_parsed_again_only_when_its_content_changes(tmp_path):
    path = tmp_path / "cluster.json"
    for node in ("n1", "n2"):
        path.write_text(json.dumps(USUAL | {"nodes": {node: "host:1"}}))
        file = ClusterFile.load(path)
        assert list(file.nodes) == [node]
        assert ClusterFile.load(path) is file
