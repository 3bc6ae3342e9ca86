"""The samples of public batch scripts and manifests."""

from __future__ import annotations

import csv
from pathlib import Path

NOT_RUN = {
    "efa": "EFA",
    "other-owner": "another owner or none, such as RayJob, MPIJob, TFJob or Argo",
    "ray": "Ray in several Jobs",
}
"""The descriptions of the shapes that count as unprotected without a trial."""


def _rows(path: str, sample: str) -> list[dict[str, str]]:
    with (Path(__file__).parent / path).open() as table:
        return [row for row in csv.DictReader(table, delimiter="\t") if row["sample"] == sample]


def scripts(sample: str) -> list[dict[str, str]]:
    return _rows("slurm_shapes/scripts.tsv", sample)


def manifests_of(sample: str) -> list[dict[str, str]]:
    return _rows("kubernetes/shapes/manifests.tsv", sample)
