"""What each release has stored opens whole: repositories, checkpoints, weights and the cluster's store.

tests/root/test_golden.py restores the repository's snapshot, and test_documents.py reads the state folder.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.maintenance.verify_repository import verify_repository
from tests.release import Release, offered, releases_with, scenario, store
from tests.release.config_maps import NAMESPACE, ConfigMapTable
from tests.release.installation import TODAY, Command, program_output
from tests.support.engine import Engine
from tests.support.etcd import EmptyEtcd
from tests.support.release.losses import assert_announced, lost_facts, lost_values
from tests.support.storage.job_takes import upgraded_and_pruned


def test_checkpoints_weights_and_their_api(tmp_path: Path) -> None:
    """One program reads those of all releases, since its imports take most of the time."""
    releases = releases_with("tensors")
    copies = [shutil.copytree(release.folder / "tensors", tmp_path / release.commit) for release in releases]
    copies += [shutil.copytree(copy, copy.with_suffix(".upgraded")) for copy in copies]
    for copy in copies[len(releases) :]:
        upgraded_and_pruned(Repository.open(copy / "repository"))
    today = json.loads(program_output(TODAY, "training", "read", *copies))
    assert_announced(lost_facts("torch", offered("torch"), today))


@pytest.mark.slow
@pytest.mark.parametrize("release", releases_with("trainers"), ids=str)
@pytest.mark.parametrize("upgraded", [False, True])
def test_trainers_resume_from_their_checkpoints(release: Release, upgraded: bool, tmp_path: Path) -> None:
    copy = shutil.copytree(release.folder / "trainers", tmp_path / "trainers")
    if upgraded:
        upgraded_and_pruned(Repository.open(copy / "repository"))
    program_output(TODAY, "trainers", "read", cwd=copy)


@pytest.mark.parametrize(
    "golden",
    [
        *(release.folder / "repository" for release in releases_with("repository")),
        *(
            release.folder / "files" / name
            for release in releases_with("files")
            for name in ("temporary", "pod")
        ),
        *(Path(__file__).parents[1] / "root/golden" / name for name in ("first", "places", "container")),
    ],
)
def test_snapshots_are_whole_after_an_upgrade(golden: Path, tmp_path: Path) -> None:
    large = upgraded_and_pruned(Repository.open(shutil.copytree(golden, tmp_path / "copy")))
    assert large.list_snapshots() == Repository.open(golden).list_snapshots() != []
    assert verify_repository(large, threads=1, share=1).problems == ()


@pytest.mark.root
@pytest.mark.parametrize("release", releases_with("repository"), ids=str)
def test_commands_read_the_repositories(release: Release, engine: Engine) -> None:
    today = scenario.read_repositories(Command(TODAY, engine), release)
    assert_announced(lost_values(release.golden("repositories-as-read"), today), release)


@pytest.mark.root
@pytest.mark.parametrize("release", releases_with("store"), ids=str)
def test_commands_read_the_store_in_etcd(release: Release, engine: Engine, etcd: EmptyEtcd) -> None:
    today = store.read(Command(TODAY, engine), etcd, release.golden("etcd"))
    assert_announced(lost_values(release.golden("etcd-as-read"), today), release)


@pytest.mark.parametrize("release", releases_with("store"), ids=str)
def test_the_store_in_kubernetes_has_the_same_documents(release: Release) -> None:
    documents, config_maps = store.documents(release.golden("etcd")), release.golden("config-maps")
    today = KubernetesStore(ConfigMapTable(config_maps), NAMESPACE)
    assert {key: today.get(key).document for key in documents} == documents
    folders = {key.rpartition("/")[0] for key in documents}
    assert {key: one.document for folder in folders for key, one in today.list(folder).items()} == documents
