"""Wall time, CPU time and requests of the commands that only read, as whole commands. It needs root.

Repositories are in a bucket with a round trip of 25 ms (`bucket.py`), without encryption or TLS. Each tree
has the metadata of a real take and one small pack, so the figures are those of requests and not of bytes.

restic, the peer, has no cache and takes no lock. All its snapshots have one tree, which favours it. Torch's
converter reads a local folder. Commands without a peer are compared with `--version`, which only starts.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import yaml

from benchmarks import exchange
from benchmarks.backup_tools import SECRET
from benchmarks.commands.bucket import DistantBucket, distant_bucket
from benchmarks.commands.costs import OURS, CommandCost, cost_of
from benchmarks.commands.repositories import SNAPSHOTS_OF_JOB, ExampleSnapshot, restic_objects
from benchmarks.hollow.run import isolated
from benchmarks.hollow.scenario import Scenario
from benchmarks.report import Report, Row, need_peers, options_of
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.tensors.exchange.exporting import export_checkpoint
from tests.support.s3 import servers
from tests.support.storage.doubles import MemoryBackend

_JOBS_OF_NODE = 8
_ENDED_FOR_RUNNING = 10
_PARTS = ("repository", "snapshot", "export", "policy", "fleet")


def _row(name: str, ours: CommandCost, peer: str = "only starting", theirs: CommandCost | None = None) -> Row:
    theirs = theirs or cost_of([OURS, "--version"])
    notes = f"CPU {ours.cpu:.2f} s ({theirs.cpu:.2f}), {ours.requests} requests ({theirs.requests})"
    return Row(name, ours.wall, "s", peer, theirs.wall, ours.wall / theirs.wall, notes=notes)


def _ours(bucket: DistantBucket, prefix: str, words: str, expected: str) -> CommandCost:
    return cost_of([OURS, *words.split(), "--repo", bucket.address(prefix)], expected, bucket.count)


def _repository_rows(
    bucket: DistantBucket, example: ExampleSnapshot, folder: Path, jobs: int
) -> Iterator[Row]:
    count = jobs * SNAPSHOTS_OF_JOB
    prefix = f"snapshots-{count}"
    bucket.fill(prefix, example.objects(jobs, SNAPSHOTS_OF_JOB, trees=1))
    bucket.fill(f"restic-{count}", restic_objects(folder / prefix, count))
    address = f"s3:http://127.0.0.1:{bucket.server_port}/snapshots/restic-{count}"
    restic = ["restic", "--no-cache", "--no-lock", "-o", "s3.region=us-east-1", "--repo", address]
    for words, expected, peer, peers_text in (
        ("list", f"job-{jobs - 1} ", "snapshots", f"{count} snapshots"),
        ("repo stats", f"{count} snapshots of {jobs} jobs", "stats --mode raw-data", f" {count}\n"),
        ("repo verify", f"{count} of {count} snapshots are sound", "check", "no errors"),
    ):
        ours = _ours(bucket, prefix, words, expected)
        theirs = cost_of([*restic, *peer.split()], peers_text, bucket.count)
        yield _row(f"{words}, {count} snapshots", ours, f"restic {peer.split()[0]}", theirs)
    for words in ("list job-0", "show latest:job-0", "show job-0"):
        yield _row(f"{words}, {count} snapshots", _ours(bucket, prefix, words, "job-0"))


def _snapshot_rows(bucket: DistantBucket, example: ExampleSnapshot, trees: int) -> Iterator[Row]:
    prefix = f"trees-{trees}"
    bucket.fill(prefix, example.objects(jobs=1, snapshots=1, trees=trees))
    yield _row(f"show, {trees} trees", _ours(bucket, prefix, "show latest:job-0", "processes"))
    yield _row(f"verify, {trees} trees", _ours(bucket, prefix, "verify latest:job-0", f"{trees} manifests"))


def _export_row(bucket: DistantBucket, folder: Path, ranks: int, mib: int) -> Row:
    backend = MemoryBackend()
    repository = Repository.init(backend)
    name = exchange.save(repository, ranks, mib)
    bucket.fill(name, backend.objects)
    target = folder / name
    export_checkpoint(repository, name, target, to="dcp")
    ours = _ours(bucket, name, f"checkpoint export {name} {target}.ours --to torch", "exported")
    converter = [sys.executable, "-m", "torch.distributed.checkpoint.format_utils", "dcp_to_torch"]
    theirs = cost_of([*converter, str(target), f"{target}.theirs"])
    return _row(f"checkpoint export, {mib} MiB of {ranks} ranks", ours, "dcp_to_torch_save", theirs)


def _policy_row(folder: Path, count: int) -> Row:
    policies = [
        {
            "name": f"team-{number}",
            "selector": {"scheduler": "slurm", "account": f"team-{number}", "partition": ["gpu", "long"]},
            "unchanged_jobs": "protect",
            "schedule": {"every": f"{20 + number % 40}m", "jitter": "5m", "timezone": "Europe/Berlin"},
            "retention": {"keep_last": 3, "keep_daily": 7},
            "verify": {"every": "1d", "sample": "5%"},
        }
        for number in range(count)
    ]
    path = folder / "policy.yaml"
    path.write_text(yaml.safe_dump({"version": 1, "policies": policies}))
    return _row(f"policy check, {count} policies", cost_of([OURS, "policy", "check", str(path)], "is valid"))


def _fleet_rows(running: int) -> Iterator[Row]:
    scenario = Scenario(max(2, running // _JOBS_OF_NODE), (), "slurm", sockets=0, patience=10, seed=1)
    *_, line = isolated(
        scenario, "benchmarks.commands.fleet", str(running), str(_ENDED_FOR_RUNNING * running)
    )
    for name, cost in json.loads(line).items():
        yield _row(f"{name}, {running} running jobs", CommandCost(*cost))


def main() -> int:
    parser = options_of(__doc__)
    parser.add_argument("--only", choices=_PARTS, action="append", help="measure only this part")
    options = parser.parse_args()
    parts = options.only or _PARTS
    need_peers("restic")
    report = Report("commands")
    with tempfile.TemporaryDirectory(prefix="cw-bench-") as name, distant_bucket() as bucket:
        folder = Path(name)
        os.environ.update(
            servers.KEYS, AWS_EC2_METADATA_DISABLED="true", no_proxy="*", RESTIC_PASSWORD=SECRET
        )
        os.environ["CW_SNAPSHOT_STATE_DIR"] = str(folder / "state")
        example = ExampleSnapshot.take(folder)
        for large in (False,) if options.quick else (False, True):
            if "repository" in parts:
                report.rows += _repository_rows(bucket, example, folder, 128 if large else 1)
            if "snapshot" in parts:
                report.rows += _snapshot_rows(bucket, example, 256 if large else 2)
            if "export" in parts:
                report.add(
                    _export_row(bucket, folder, 128, 128) if large else _export_row(bucket, folder, 2, 16)
                )
            if "policy" in parts:
                report.add(_policy_row(folder, 1000 if large else 3))
            if "fleet" in parts:
                report.rows += _fleet_rows(300 if large else 8)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
