"""An operator's file past a limit is refused by the limit's name, within a cap on memory and time."""

from __future__ import annotations

import json
import resource
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.config.input_files import MAX_DEPTH, read_cluster_file
from cw_snapshot.coordinator.config.strict_yaml import YamlError, read_yaml

READ = """
import sys; from pathlib import Path
from cw_snapshot.coordinator.config import open_repository as opening, settings
from cw_snapshot.coordinator.policy.goodput.inputs import read_inputs
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.policy.config.parser import read_policy
from cw_snapshot.coordinator.protocol.tls import TlsIdentity as Identity
from cw_snapshot.errors import CwError
read = {"settings": lambda path: settings.load_settings({}, {}, path), "policy": read_policy,
        "cluster": Cluster.load, "key": opening.read_key_file, "goodput": read_inputs,
        "certificate": lambda path: Identity(path, path, path).client()}
for kind, path in zip(sys.argv[1::2], sys.argv[2::2]):
    try: read[kind](Path(path)); print("accepted")
    except CwError as error: print(int(error.exit_code), repr(str(error)))
"""


def multiplied(form: str) -> str:
    """Twelve lines, each of which names the one before ten times."""
    lines = [f"a{n}: &a{n} " + form % ", ".join([f"*a{n - 1}"] * 10) for n in range(1, 12)]
    return "\n".join(["a0: &a0 {x: y}", *lines])


def test_files_past_a_limit(tmp_path: Path) -> None:
    values, nesting = "the limit on values in a YAML file", "the limit on nesting"
    texts = [
        *((kind, multiplied("[%s]"), values) for kind in ("settings", "policy", "goodput")),
        ("policy", multiplied("{<<: [%s]}"), values),
        ("settings", f"a: &a {'x' * 100_000}\npass_env: [{'*a, ' * 50_000}]", values),
        ("policy", "policies: &own [*own]", nesting),
        *((kind, "[" * 500_000, nesting) for kind in ("settings", "policy", "cluster")),
        *((kind, "".join(f"k{n}: v\n" for n in range(3000)), "and more") for kind in ("settings", "policy")),
    ]
    cases = [
        (kind, "/dev/zero", f"the limit on the size of {name}")
        for kind, name in {
            **{kind: f"a {kind} file" for kind in ("settings", "policy", "cluster")},
            **dict.fromkeys(("key", "certificate"), "a key, passphrase or certificate file"),
            "goodput": "a file of goodput inputs",
        }.items()
    ]
    for number, (kind, text, told) in enumerate(texts):
        (path := tmp_path / str(number)).write_text(text)
        path.chmod(0o600)
        cases.append((kind, str(path), told))

    def cap() -> None:
        resource.setrlimit(resource.RLIMIT_DATA, (512 << 20,) * 2)
        resource.setrlimit(resource.RLIMIT_CPU, (30, 30))

    words = [word for kind, path, _ in cases for word in (kind, path)]
    quiet = {"OPENBLAS_NUM_THREADS": "1"}
    lines = subprocess.check_output(
        [sys.executable, "-c", READ, *words], preexec_fn=cap, env=quiet, text=True
    )
    for (kind, _, told), line in zip(cases, lines.splitlines(), strict=True):
        assert line.startswith("2 ") and told in line and len(line) < 50_000, (kind, line[:500])


def test_nesting_up_to_the_limit_is_read(tmp_path: Path) -> None:
    text = "[" * MAX_DEPTH + '"x"' + "]" * MAX_DEPTH
    (path := tmp_path / "cluster.json").write_text(text)
    assert read_yaml(text)[1] == read_cluster_file(path) == json.loads(text)
    path.write_text(f"[{text}]")
    with pytest.raises(ValueError, match="nesting"):
        read_cluster_file(path)
    with pytest.raises(YamlError, match="nesting"):
        read_yaml(f"[{text}]")
    assert read_yaml(f"[&a {text[1:-1]}, *a]")
    with pytest.raises(YamlError, match="nesting"):
        read_yaml(f"[&a {text[1:-1]}, [*a]]")


WORDS = st.text("abc", min_size=1, max_size=3)
VALUES = st.recursive(WORDS, lambda inner: st.lists(inner) | st.dictionaries(WORDS, inner), max_leaves=10)


@settings(max_examples=50, derandomize=True, deadline=None)
@given(VALUES)
def test_ordinary_aliases_are_read(value: object) -> None:
    assert read_yaml(yaml.safe_dump([value, {"again": value}]))[1] == [value, {"again": value}]
