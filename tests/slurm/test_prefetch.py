"""A requeued job's nodes fetch its snapshot while its script is still on the way to the saved step."""

from __future__ import annotations

import json

import pytest

from tests.support.lab.slurm_caches import cached_site

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]
SCRIPT = """
[ "$SLURM_RESTART_COUNT" ] && until [ -e go.log ]; do sleep 0.2; done
srun python3 count.py $(cat go.log 2>/dev/null || true) train
"""


@pytest.fixture(scope="module")
def uncached():
    with cached_site(3, cache_size="0") as cached:
        yield cached


def prefetched(site, node):
    return list(site.site.path(node, "/var/lib/cw-snapshot/cache").glob("*/prefetch-*/packs_*"))


def requeue(cached):
    site = cached.site
    site.reset()
    job = site.submit(SCRIPT, "--nodes=2", "--ntasks=2")
    site.wait_counting(job, "train1")
    site.wait_adopted(f"{job}.0")
    site.preempt("n1")
    site.restart(job)
    site.wait(
        "both have fetched", lambda: site.site.logs("cw-snapshot-agent").count(f"{job}.0: prefetched") == 2
    )
    assert prefetched(site, "n2") and prefetched(site, "n3")
    return job


def test_the_step_resumes_from_the_prefetched_packs(uncached):
    site = uncached.site
    job = requeue(uncached)
    (site.home / "go.log").touch()
    site.wait_counting(job, "train0")
    site.wait("the packs are gone", lambda: not (prefetched(site, "n2") or prefetched(site, "n3")), 20)
    assert site.finish(job, "train") == ("COMPLETED", "0:0")
    (record,) = site.site.path("n2", "/var/lib/cw-snapshot/operations").glob(
        "*-restore-????????/operation.json"
    )
    sources = [
        facts["source_bytes"] for facts in json.loads(record.read_text())["result"]["node_facts"].values()
    ]
    assert all(source["cache"] for source in sources)
    # Manifests still come from the store, and so does what a tree needs of its peer's pack.
    assert sum(source["cache"] for source in sources) > sum(source["store"] for source in sources)
    (numbers,) = site.runs(job, "train0")
    assert numbers == list(range(len(numbers)))


def test_a_job_that_starts_from_the_top_ends_the_prefetch(uncached):
    site = uncached.site
    job = requeue(uncached)
    (site.home / "go.log").write_text("other")
    site.wait_counting(job, "other0")
    site.wait("the packs are gone", lambda: not (prefetched(site, "n2") or prefetched(site, "n3")), 20)
    assert site.finish(job, "other") == ("COMPLETED", "0:0")
