"""The life of a tiny job, as the release and today's code both run it, and the shapes of its documents."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from typing import Any

from tests.release import GOLDEN, STAND_IN
from tests.release.installation import Command

NODES = ("--nodes", "n1,n2")
_TYPES = {dict: "object", list: "array", str: "string", bool: "boolean", int: "integer", float: "number"}
_VARYING = ("findings", "notes", "without_shadow", "addresses", "former_addresses", "progress", "evidence")
"""What these hold depends on the machine or the moment."""
_CONSTANT = ("schema", "code", "kind", "outcome", "standing", "state", "incarnation", "exit_code")
"""Programs branch on the values of these."""


def shape(value: Any, path: str = "") -> Iterator[str]:
    """Every path of a document with its type, and its value where that is fixed."""
    name = path.rpartition(".")[2]
    yield f"{path or '.'}: {_TYPES.get(type(value), 'null')}"
    if name in _VARYING:
        return
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from shape(inner, f"{path}.{key}")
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


def read_golden_state(cw: Command) -> dict[str, Any]:
    """What commands say about a copy of the golden state folder."""
    shutil.copytree(GOLDEN / "state", cw.engine.state)
    for path in (cw.engine.state, *cw.engine.state.rglob("*")):
        path.chmod(0o700 if path.is_dir() else 0o600)
        if path.is_file():
            path.write_text(path.read_text().replace(STAND_IN, str(cw.engine.folder)))
    found = {"ps": cw("ps --all"), "status": cw("status"), "logs": cw("logs", "local")}
    return json.loads(json.dumps(found).replace(str(cw.engine.folder), STAND_IN))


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
