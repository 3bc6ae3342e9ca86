"""Finding real containers, and what their runtimes say about them."""

from __future__ import annotations

import pytest

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.runtimes import finding
from cw_snapshot.snapshot.runtimes.container import Volume
from tests.containers.image import IMAGE, OTHER_IMAGE

pytestmark = pytest.mark.root
IDLE = ["sh", "-c", "echo ready; exec sleep infinity"]


@pytest.mark.parametrize("kind", ["podman", "containerd"])
def test_facts_of_a_container(request, kind, tmp_path):
    runtime = request.getfixturevalue(kind)
    box = runtime.run(["tini", "--", *IDLE], user=1000, volumes={tmp_path: "/data:ro"}, memory=1 << 28)
    other = runtime.run(IDLE, image=OTHER_IMAGE, network="host")
    box.await_log("ready")
    box.exec("touch", "/var/tmp/written")

    found = finding.by_name(box.name)
    assert (found.runtime, found.init, found.owner) == (kind, box.pid, "uid:1000")
    assert found.image.startswith(IMAGE)
    assert found.volumes == (Volume("/data", str(tmp_path), read_only=True),)
    assert found.limits["memory_bytes"] == 1 << 28
    assert found.own_network
    assert (found.upper / "var/tmp/written").exists()
    job = finding.job_root(found)
    assert [job] == procfs.children(box.pid)
    assert finding.of_pid(job) == finding.by_name(found.id[:-1]) == found

    second = finding.of_pid(other.pid)
    assert (finding.job_root(second), second.owner, second.own_network) == (other.pid, "uid:0", False)
    assert found.image_digest.startswith("sha256:")
    assert second.image_digest != found.image_digest

    assert box.stop() == 143
    box.remove()
    with pytest.raises(finding.NoSuchContainerError):
        finding.by_name(box.name)


@pytest.mark.parametrize("options", [[], ["--uid", "0", "--unshare-pid"]], ids=["plain", "remapped"])
def test_a_sandbox_belongs_to_who_made_it(bubblewrap, tmp_path, options):
    box = bubblewrap.run(IDLE, user=1234, volumes={tmp_path: "/data"}, options=options)
    box.await_log("ready")
    found = finding.of_pid(box.pid)
    assert (found.runtime, found.init, found.owner, found.upper) == ("sandbox", box.pid, "uid:1234", None)
    assert "/data" in [volume.destination for volume in found.volumes]
    assert finding.of_pid(finding.job_root(found)) == found
    assert box.exec("id", "-u") == "1234\n"
