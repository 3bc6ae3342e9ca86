"""docs/guides/etcd.md, followed as written: three members, roles, compaction, and a backup."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.lab.etcd import program
from tests.support.engine import COMMAND, eventually

GUIDE = Path(__file__).parents[5] / "docs/guides/etcd.md"
NETWORK = "127.9.39."
MEMBERS = (1, 2, 3)


@pytest.mark.slow
def test_the_guide_sets_up_an_etcd_and_restores_its_backup(tmp_path: Path) -> None:
    etc = tmp_path / "etc"
    blocks = re.findall(r"(?s)```sh\n(.*?)```", GUIDE.read_text().replace("10.0.0.", NETWORK))
    defaults, roles, compact, restore = (
        next(block for block in blocks if word in block).replace(":2379", ":13791").replace(":2380", ":13811")
        for word in ("ETCD_NAME=", "auth enable", "defrag", "snapshot restore")
    )
    roles = roles.replace("/etc/cw-snapshot", str(etc))
    as_root = "\n".join(line for line in roles.splitlines() if "export" in line)
    environment = {"PATH": f"{Path(program('etcd')).parent}:{COMMAND.parent}:{os.environ['PATH']}"}

    def shell(script: str) -> None:
        subprocess.run(["bash", "-ec", script], env=environment, cwd=tmp_path, check=True)

    def defaults_of(number: int) -> str:
        lines = defaults.strip().splitlines()
        own = [line.replace("admin1", f"admin{number}").replace(".1:", f".{number}:") for line in lines[:5]]
        text = "\n".join(["set -a", *own, *lines[5:], ""]).replace(
            "/var/lib/etcd", f"{tmp_path}/data{number}"
        )
        return text.replace("/etc/cw-snapshot/etcd", f"{etc}/etcd/admin{number}")

    @contextmanager
    def running() -> Iterator[None]:
        with ExitStack() as stack:
            for number in MEMBERS:
                command = ["bash", "-c", f"{defaults_of(number)}exec etcd 2>>{tmp_path}/etcd{number}.log"]
                stack.callback(stack.enter_context(subprocess.Popen(command, env=environment)).kill)
            eventually("all answer", lambda: store.health().summary.startswith("3 of 3"), pause=0.5)
            yield

    hosts = f"--dir {etc} --etcd 'admin[1-3]={NETWORK}[1-3]'"
    shell(f"cw-snapshot cluster init --dir {etc}; cw-snapshot cluster issue n1={NETWORK}9 {hosts}")
    shell(f"cw-snapshot cluster write {hosts} --etcd-port 13791")
    store = open_store(Settings(state_dir=tmp_path / "state", cluster=etc / "cluster.json"))
    with running():
        assert "no authentication" in store.health().failures[0]
        shell(roles)
        version = store.put("a.json", {"in the backup": True}, None)
        shell(f"{as_root}\n{compact}\netcdctl snapshot save FILE")
        store.put("a.json", {"in the backup": False}, version)
    for number in MEMBERS:
        shutil.rmtree(tmp_path / f"data{number}")
        shell(defaults_of(number) + restore)
    with running():
        assert store.get("a.json").document == {"in the backup": True}
        found = store.health()
        assert found.usable and not found.warnings + found.failures
    for number in MEMBERS:
        shutil.rmtree(tmp_path / f"data{number}")
