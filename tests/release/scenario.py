"""The life of a tiny job, as a release and today's code both run it, and the shapes of its documents."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from cw_snapshot.lab import agents, labs
from tests.release import GOLDEN, STAND_IN, Release
from tests.release.installation import Command, output_of
from tests.support.engine import eventually

NODES = ("--nodes", "n1,n2")
_TYPES = {dict: "object", list: "array", str: "string", bool: "boolean", int: "integer", float: "number"}
_VARYING = ("findings", "notes", "without_shadow", "addresses", "former_addresses", "progress", "evidence")
_VARYING += ("redacted", "missing", "first_addresses")
"""What these hold depends on the machine or the moment."""
_CONSTANT = ("schema", "code", "kind", "outcome", "standing", "state", "incarnation", "exit_code")
"""Programs branch on the values of these."""
_POLICY = """\
version: 1
prune: false
policies:
  - name: p
    selector: {{job_id: healed}}
    schedule: {{every: 1d, start_after: 0s}}
    max_pause: 60s
    retention: {{keep_last: 3}}
    hooks: {{after: ["cat > {event}.new && mv {event}.new {event}"]}}
    on_node_loss: recover
    migrate: {{on: [drain, slow], per_hour: 0, every: 1s}}
"""


def shape(value: Any, path: str = "") -> Iterator[str]:
    """Every path of a document with its type, and its value where that is fixed."""
    name = path.rpartition(".")[2]
    yield f"{path or '.'}: {_TYPES.get(type(value), 'null')}"
    if name in _VARYING:
        return
    if isinstance(value, dict):
        for key, inner in value.items():
            random = re.fullmatch("[0-9a-f]{16}", key)
            yield from shape(inner, f"{path}.{'*' if random else key}")
    elif isinstance(value, list):
        for inner in value:
            yield from shape(inner, f"{path}[]")
    elif name in _CONSTANT:
        yield f"{path} = {value}"


def live(cw: Command, job: str, *where: str) -> dict[str, Any]:
    """Run, take, restore and stop a job. Returns the document of each step."""
    latest = f"latest:{job}"
    found = {
        "run": cw("run", "--job-id", job, *where, "--", "sleep", "3600"),
        "ps": cw("ps"),
        "take --plan": cw("take --plan", job),
        "take": cw("take", job),
        "restore while it runs": cw("restore", latest, *where, exits=3),
        "take --stop": cw("take --stop", job),
        "list": cw("list"),
        "show": cw("show", latest),
        "restore --plan": cw("restore --plan", latest, *where),
        "restore": cw("restore", latest, *where),
        "status": cw("status"),
        "logs": cw("logs", job),
        "stop": cw("stop", job),
        "take of no job": cw("take", "nobody", exits=6),
    }
    if not where:  # the key is the name of this machine
        (tree,) = found["show"]["trees"].values()
        found["show"]["trees"] = {"HOST": tree}
    for path in cw.engine.state.glob("operations/*/operation.json"):
        record = json.loads(path.read_text())
        found.setdefault(f"records: {record['kind']}, {record['outcome']}", []).append(record)
    return found


def maintenance(cw: Command) -> dict[str, Any]:
    """The other commands of one machine. Follows `live`, and uses its two snapshots."""
    folder, latest = cw.engine.folder, "latest:local"
    first = cw.engine.snapshots()[0]
    for name in ("key", "new-key"):
        (folder / name).write_bytes(os.urandom(32))
        (folder / name).chmod(0o600)
    encrypted = ("--repo", folder / "encrypted", "--key-file", folder / "key")
    found = {
        "wait": cw("wait", "local", exits=None),
        "wait for an operation": cw("wait", latest),
        "verify": cw("verify", latest),
        "pin": cw("pin", latest),
        "unpin": cw("unpin", latest),
        "repo init": cw("repo init --encrypt", *encrypted),
        "repo key add": cw("repo key add", *encrypted, "--new-key-file", folder / "new-key"),
        "repo key list": cw("repo key list", *encrypted),
        "repo copy": cw("repo copy", latest, "--to-repo", encrypted[1], "--to-key-file", folder / "key"),
        "repo diff": cw("repo diff", first, latest),
        "repo export": cw("repo export", latest, folder / "export"),
        "repo stats": cw("repo stats"),
        "repo verify": cw("repo verify"),
        "repo repair-index": cw("repo repair-index"),
        "repo prune": cw("repo prune --keep-last 1 --dry-run"),
        "rm": cw("rm", first),
        "resume-or-run": cw("resume-or-run --detach", "--job-id", "local", "--", "sleep", "3600"),
        "gpu-back": cw("gpu-back", "local"),
        "completion": cw("completion", "bash"),
        "setup-criu": cw("setup-criu"),
    }
    found["repo key remove"] = cw("repo key remove", *encrypted, found["repo key add"]["id"])
    found["repo export"]["folders"] = {"HOST": next(iter(found["repo export"]["folders"].values()))}
    cw("stop", "local")
    return found


def administration(cw: Command) -> dict[str, Any]:
    """The commands that set up a cluster, and others that need no node. Follows `maintenance`."""
    folder = cw.engine.folder
    there, cluster = ("--dir", folder / "etc"), ("--cluster", folder / "etc/cluster.json")
    cw("run", "--job-id", "ended", "--", "true")
    cw("wait", "ended")
    return {
        "cluster init": cw("cluster init", *there),
        "cluster issue": cw("cluster issue --port 1", *there, "n[1-2]=127.0.0.[1-2]"),
        "cluster write": cw("cluster write --spares n2", *there),
        "cluster check": cw("cluster check", cluster[1]),
        "cluster drain": cw("cluster drain n1 --reason repair", *cluster),
        "cluster nodes": cw("cluster nodes", *cluster),
        "cluster resume": cw("cluster resume n1", *cluster),
        "cluster rotate": cw("cluster rotate begin --force", *there),
        "network plugin-path": cw("network plugin-path"),
        "goodput --print-inputs": cw("goodput --print-inputs"),
        "rm-job": cw("rm-job", "ended"),
    }


def network(cw: Command) -> dict[str, Any]:
    """The commands that measure the network, and the status page. Needs a lab, and precedes `diagnostics`."""
    nics, page = ("--nics", "eth0", *NODES), cw.engine.folder / "status.html"
    return {
        "network test": _blank(cw("network test", *nics, exits=None), keep=("schema", "paths")),
        "network probe": _blank(cw("network probe --for 3s", *nics, exits=None), keep=("schema",)),
        "network audit": _blank(cw("network audit --within 1m", *nics, exits=None), keep=("schema",)),
        "network disable": cw("network disable eth0 --node n3"),
        "network enable": cw("network enable eth0 --node n3"),
        "status-page": cw("status-page", "--output", page),
        "goodput": cw("goodput --example hourly"),
    }


def failures(cw: Command) -> dict[str, Any]:
    """A job on n1 and n2 is watched by a policy, moved and recovered. Follows `live` in a lab of three."""
    folder, lab = cw.engine.folder, labs.find(f"test{os.getpid()}")
    policy, metrics, event = folder / "policy.yaml", folder / "metrics.prom", folder / "event.json"
    policy.write_text(_POLICY.format(event=event))
    policy.chmod(0o600)
    cw("run", "--job-id", "healed", "--lease", "1h", *NODES, "--", "sleep", "3600")
    found = {"lab drain": cw("lab drain", "n1"), "policy check": cw("policy check", policy)}
    with cw.running("policy run", policy, "--metrics-file", metrics):
        wanted = ("cw_snapshot_phase_seconds{", "cw_snapshot_sick_node{", "cw_snapshot_straggler{")
        wanted += ("cannot_heal{", "witness_margin{", "certificate_expiry_timestamp_seconds{")
        eventually("all metrics", lambda: metrics.exists() and all(map(metrics.read_text().count, wanted)))
        found["metrics"] = metric_names(metrics.read_text())
        eventually("the hook has run", event.exists)
        if not lab.has_etcd:  # retention follows the hook, and only then does the runner record the take
            state = cw.engine.state / "policy/jobs/healed.json"
            eventually("the take is recorded", lambda: json.loads(state.read_text())["runs"]["take"]["ended"])
    found |= {
        "policy event": json.loads(event.read_text()),
        "policy explain": cw("policy explain", policy),
        "links": cw("links", "healed"),
        "migrate --plan": cw("migrate --plan --from n1 --to n3 --max-pause 60s", "healed"),
        "migrate": cw("migrate --from n1 --to n3 --max-pause 60s", "healed"),
        "settle": cw("settle", "healed"),
        "lab revive": cw("lab revive", "n1"),
        "lab kill": cw("lab kill", "n3"),
        "recover --plan": cw("recover --plan --spares n1", "healed"),
        "recover": cw("recover --spares n1", "healed"),
    }
    found |= state_files(cw.engine.state) | state_files(
        agents.node_folder(lab.folder, lab.node("n2")), "node"
    )
    cw("stop", "healed")
    return found | {"wait": cw("wait", "healed", exits=None)}


def diagnostics(cw: Command) -> dict[str, Any]:
    """The commands that take seconds each. Needs a lab."""
    folder, lab = cw.engine.folder, labs.find(f"test{os.getpid()}")
    cw("run", "--job-id", "drilled", "--", "perl", "-e", "1 while 1")
    cw("take --stop", "drilled")
    doctor = cw("doctor", exits=None)
    found = {
        "doctor": doctor
        | {"exit_code": type(doctor["exit_code"])(), "finding": _blank(doctor["findings"][0])},
        "drill": cw("drill --for 1s", "latest:drilled"),
        "report": cw("report", "latest:drilled", "--output", folder / "report.tar.gz"),
        "lab up": cw("lab up", "--lab", lab.plan.name, "--node-count", "3", "--nic-count", "1"),
        "lab status": cw("lab status", "--lab", lab.plan.name),
        "lab cut": cw("lab cut", "n1", "eth0"),
        "lab reconnect": cw("lab reconnect", "n1", "eth0"),
    }
    cw("run", "--job-id", "aborted", *NODES, "--", "sleep", "3600")
    agent = agents.agent_pid(lab.folder, lab.node("n2"))
    assert agent is not None
    before = set(cw.engine.state.glob("operations/*/operation.json"))
    os.kill(agent, signal.SIGSTOP)  # the take waits for it
    try:
        with cw.running("take", "aborted"):
            eventually("a take", lambda: set(cw.engine.state.glob("operations/*/operation.json")) - before)
            found["abort"] = _blank(cw("abort", "latest:aborted"), keep=("schema", "kind"))
    finally:
        os.kill(agent, signal.SIGCONT)
    return found | {"lab down": cw("lab down")}


def _blank(document: dict[str, Any], keep: Sequence[str] = ()) -> dict[str, Any]:
    """Only the fields and their types, where the values depend on the machine or the moment."""
    return {name: value if name in keep else type(value)() for name, value in document.items()}


def metric_names(text: str) -> dict[str, Any]:
    """The type and labels of each metric, as a document."""
    found = {name: {"kind": kind} for name, kind in re.findall(r"^# TYPE (\w+) (\w+)$", text, re.MULTILINE)}
    for name, labels in re.findall(r"^(\w+)\{(.*)\}", text, re.MULTILINE):
        found[name] |= {f"label {label}": "" for label in re.findall(r'(\w+)="', labels)}
    return found


def metric_facts(python: Path, project: Path) -> dict[str, list[str]]:
    """The type and labels of every metric that the policy runner of this interpreter and checkout exports."""
    found = metric_names(output_of(python, "-I", project / "tests/release/metrics.py"))
    return {name: [about.pop("kind"), *sorted(about)] for name, about in found.items()}


def state_files(state: Path, whose: str = "state") -> dict[str, Any]:
    """The documents of a state folder, by the pattern of their paths. `live` has those of operations."""
    found: dict[str, Any] = {}
    for path in (*state.rglob("*.json"), *state.glob("audit.jsonl")):
        name = re.sub(r"[^/]*\d[^/]*?(?=/|\.json)", "*", str(path.relative_to(state)))
        if not name.startswith("operations/"):
            texts = path.read_text().splitlines() if path.suffix == ".jsonl" else [path.read_text()]
            found.setdefault(f"{whose}: {name}", []).extend(map(json.loads, texts))
    return found


ON_ONE_MACHINE: dict[str, Callable[[Command], dict[str, Any]]] = {
    "local": lambda cw: live(cw, "local"),
    "maintenance": maintenance,
    "administration": administration,
}
IN_A_LAB: dict[str, Callable[[Command], dict[str, Any]]] = {
    "nodes": lambda cw: live(cw, "nodes", *NODES),
    "failures": failures,
}
"""The scenarios of each table run in this order, in one state folder."""
SLOW: dict[str, Callable[[Command], dict[str, Any]]] = {"network": network, "diagnostics": diagnostics}


def read_golden_state(cw: Command, release: Release) -> dict[str, Any]:
    """What commands say about a copy of the golden state folder."""
    shutil.copytree(release.folder / "state", cw.engine.state, dirs_exist_ok=True)
    for path in (cw.engine.state, *cw.engine.state.rglob("*")):
        path.chmod(0o700 if path.is_dir() else 0o600)
        if path.is_file():
            path.write_text(path.read_text().replace(STAND_IN, str(cw.engine.folder)))
    _restore_operation_times(cw.engine.state)
    documents = {"ps": cw("ps --all"), "status": cw("status"), "logs": cw("logs", "local")}
    return json.loads(json.dumps(documents).replace(str(cw.engine.folder), STAND_IN))


def _restore_operation_times(state: Path) -> None:
    """Give each operation's folder the time of its end as its mtime.

    The mtime orders operations that began in the same second, and git does not keep it.
    """
    for path in state.glob("operations/*/operation.json"):
        record = json.loads(path.read_text())
        ended = datetime.fromisoformat(record["ended"]).timestamp()
        # Records have whole seconds. A recovery ends after the restore within it.
        mtime = ended if "within" in record else ended + 0.5
        os.utime(path.parent, (mtime, mtime))


def read_repositories(cw: Command, release: Release) -> dict[str, Any]:
    """What commands say about copies of the release's repositories of snapshots and of tensors."""
    folder = cw.engine.folder
    found = {}
    for name, golden in {"snapshots": "repository", "tensors": "tensors/repository"}.items():
        there = ("--repo", shutil.copytree(release.folder / golden, folder / name))
        found[name] = {command: cw(command, *there) for command in ("list", "repo stats")}
        cw("repo verify", *there)
    found["show"] = cw("show", "first", "--repo", folder / "snapshots")
    followed = cw("weights follow --once model.weights", folder / "weights", "--repo", folder / "tensors")
    found["weights follow"] = dict.fromkeys(shape(followed), True)
    return json.loads(json.dumps(found).replace(str(folder), STAND_IN))


def settings_of_a_take(cw: Command) -> Any:
    """The settings that a take records when they all come from the golden settings file."""
    engine = cw.engine
    config = engine.folder / "config.yaml"
    config.write_text((GOLDEN / "config.yaml").read_text().replace(STAND_IN, str(engine.folder)))
    config.chmod(0o600)
    del engine.environment["CW_SNAPSHOT_STATE_DIR"], engine.environment["CW_SNAPSHOT_REPOSITORY"]
    engine.environment["CW_SNAPSHOT_CONFIG"] = str(config)
    cw("run", "--job-id", "local", "--", "sleep", "3600")
    cw("take --stop", "local")
    record = min(engine.state.glob("operations/*/operation.json"))
    return json.loads(record.read_text().replace(str(engine.folder), STAND_IN))["settings"]
