"""Follows docs/guides/kubernetes-cluster.md on a Kubernetes that has nothing of ours.

Every block of the page is used, in the page's order. Every command runs in bash as it is written, except the
four of `Reader.stand_ins`. Each line of the page's output must appear; `…` stands for any text.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
import yaml

from tests.support.engine import COMMAND
from tests.support.kubernetes import images
from tests.support.kubernetes.chart import DEPLOY
from tests.support.kubernetes.cluster import API_ADDRESS, NODES, Kubernetes, running, until
from tests.support.kubernetes.deployment import (
    Tenant,
    add_checkout,
    install_nvml,
    losses,
    name_of,
    wait_for_agents,
)
from tests.support.kubernetes.pods import APART, node_of, undisturbed
from tests.support.s3.servers import BUCKET, KEYS

pytestmark = [pytest.mark.slow, pytest.mark.root]

PAGE = images.CHECKOUT / "docs/guides/kubernetes-cluster.md"
_BLOCK = re.compile(r"(?ms)^([^\n]*)\n\n```(\w*)\n(.*?)^```$")
"""The line before a block, its language, and its text."""
_REPEATED = re.compile(r"kubectl get |kubectl exec .* -- cw-snapshot (list|cluster status|doctor)\b")
"""Commands that only look. A reader repeats them until the page's output appears."""
_GPU_CHECKS = re.findall(r"(?m)^\$ (.* gpu-check .*)$", PAGE.read_text())
_S3_SERVER = """
import pathlib, sys
from tests.support.s3 import servers
with servers.running(servers.seaweedfs(pathlib.Path(sys.argv[1]), sys.argv[2])) as server:
    print(server.endpoint, flush=True)
    sys.stdin.read()
"""


@contextmanager
def s3_server(cluster: Kubernetes) -> Iterator[str]:
    """Yields the URL of a real S3 server that pods reach."""
    words = [*cluster.enter, sys.executable, "-c", _S3_SERVER, cluster.folder / "s3", API_ADDRESS]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(words, cwd=images.CHECKOUT, text=True, **pipes) as server:
        url = server.stdout.readline().strip()
        assert url
        yield url


def podman_settings(folder: Path) -> dict[str, str]:
    """Variables for a podman that has its own images, and runs containers in the caller's network."""
    mounts = [f"{path}:{path}:ro" for path in images.AGENT_MOUNTS]
    (folder / "containers.conf").write_text(
        f'[containers]\nnetns = "host"\ncgroups = "no-conmon"\nvolumes = {json.dumps(mounts)}\n'
        'default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]\ndefault_sysctls = []\n'
        '[engine]\nruntime = "runc"\ncgroup_manager = "cgroupfs"\nevents_logger = "none"\n'
        f'lock_type = "file"\ntmp_dir = "{folder}/podman-tmp"\n'
    )
    (folder / "storage.conf").write_text(
        f'[storage]\ndriver = "vfs"\ngraphroot = "{folder}/podman"\nrunroot = "{folder}/podman-run"\n'
    )
    return {
        "CONTAINERS_CONF": f"{folder}/containers.conf",
        "CONTAINERS_STORAGE_CONF": f"{folder}/storage.conf",
    }


def shows(printed: str, sample: list[str]) -> bool:
    """Whether each line of the sample was printed. Names, times and sizes may differ."""

    def plain(line: str) -> str:
        words = ("#" if re.search(r"\d", word) and "…" not in word else word for word in line.split())
        return re.sub(r"#( (#|(ms|s|min|[KMG]iB)\b))*", "#", " ".join(words))

    if not all(count in printed for line in sample for count in re.findall(r"\d+ of \d+ \w+", line)):
        return False
    patterns = (".*".join(map(re.escape, plain(line).split("…"))) for line in sample)
    lines = [plain(line) for line in printed.splitlines()]
    return all(any(re.fullmatch(pattern, line) for line in lines) for pattern in patterns)


class Reader:
    """Someone who types the page into one shell, in a folder with the checkout's `deploy`."""

    def __init__(self, cluster: Kubernetes, folder: Path, outage: ExitStack) -> None:
        self.cluster, self.folder, self.outage = cluster, folder, outage
        shutil.copytree(DEPLOY, folder / "deploy/kubernetes")
        self.environment = cluster.environment | podman_settings(cluster.folder)
        self.nvml = install_nvml(cluster)
        self.stand_ins: dict[str, Callable[[], object]] = {
            "scripts/release --only image": self.offer_image,
            "podman login --authfile auth.json localhost": self.log_in,
            # The nodes have loaded the image.
            f"podman push --authfile auth.json {images.AGENT} $IMAGE": lambda: self.shell(
                f'podman image exists {images.AGENT} && [ "$IMAGE" = {images.AGENT} ]'
            ),
            "ipmitool -I lanplus -H <bmc-of-that-node> -U <user> -a chassis power off": self.power_off,
            # No node has a GPU.
            **{line: partial(self.parse_gpu_check, line) for line in _GPU_CHECKS},
        }
        self.afterwards: dict[str, Callable[[], object]] = {
            "helm upgrade": self.complete_the_agents,
            "kubectl create namespace": self.make_data_claim,
            "cp deploy": self.edit_job,
            "kubectl apply -f job.yaml": self.watch_the_start,
        }

    def follow(self, page: str) -> None:
        blocks = _BLOCK.findall(page)
        assert 2 * len(blocks) == page.count("```"), "a block is not followed"
        assert not re.search(r"(?m)^(    |\$ )", _BLOCK.sub("", page)), "a command is outside the blocks"
        for before, language, text in blocks:
            if language == "console":
                assert text.startswith("$ ")
                for command, *sample in map(str.splitlines, re.split(r"(?m)^\$ ", text)[1:]):
                    self.type(command, sample)
            else:
                named = re.search(r"Write `([\w.]+)`", before)
                assert named, f"nothing is done with this block:\n{text}"
                (self.folder / named[1]).write_text(text)
        assert not self.stand_ins and not self.afterwards, "the page has lost a command"

    def type(self, command: str, sample: list[str]) -> None:
        print(f"$ {command}", flush=True)
        if command in self.stand_ins:
            assert not sample
            self.stand_ins.pop(command)()
            return
        assert not re.search(r"<[\w-]+>", command), "nothing fills this placeholder"
        if command.endswith("doctor"):  # it fails until the repository's key has reached the pods
            command += " || :"
        printed = self.shell(command)
        try:
            if _REPEATED.match(command) and not shows(printed, sample):

                def appears() -> bool:
                    nonlocal printed
                    printed = self.shell(command)
                    return shows(printed, sample)

                until(f"{sample} appears", appears)
        finally:
            print(printed, flush=True)
        assert shows(printed, sample), sample
        for start in [start for start in self.afterwards if command.startswith(start)]:
            self.afterwards.pop(start)()

    def shell(self, command: str) -> str:
        """Run a command, and keep the variables that it sets."""
        done = subprocess.run(
            [*self.cluster.enter, "bash", "-aec", f"{command} || exit\nenv -0 >.variables"],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=400,
        )
        assert done.returncode == 0, f"{command}\n{done.stdout}"
        variables = (self.folder / ".variables").read_text().split("\0")[:-1]
        self.environment = dict(variable.split("=", 1) for variable in variables)
        return done.stdout

    def offer_image(self) -> None:
        (self.folder / "dist").mkdir()
        archive = self.folder / f"dist/cw-snapshot-{images.TAG}-linux-x86_64.oci.tar"
        archive.symlink_to(self.cluster.folder / "images/agent")

    def parse_gpu_check(self, line: str) -> None:
        """The command must know the page's options. It reads them all before it shows its help."""
        options = line.partition(" gpu-check ")[2]
        self.shell(f"{COMMAND} gpu-check {options} --help")

    def log_in(self) -> None:
        (self.folder / "auth.json").write_text('{"auths": {}}')

    def complete_the_agents(self) -> None:
        """Add the stand-in for NVML and, without a release, this checkout. No agent has started yet."""
        patch = ("patch", "-n", "cw-snapshot")
        self.cluster.kubectl(*patch, "cm/settings", "-p", json.dumps({"data": self.nvml}))
        add_checkout(self.cluster)

    def make_data_claim(self) -> None:
        self.team = Tenant(self.cluster, "training", only_data=True)

    def edit_job(self) -> None:
        """Enter a training that needs no GPU."""
        file = self.folder / "job.yaml"
        _, *others = yaml.safe_load_all(file.read_text())
        job = self.team.example(file)
        pod = job["spec"]["template"]["spec"]
        del pod["containers"][0]["resources"]
        pod["affinity"] = APART
        file.write_text(yaml.safe_dump_all([job, *others]))

    def watch_the_start(self) -> None:
        self.first = self.team.training(2)

    def power_off(self) -> None:
        self.outage.enter_context(self.cluster.powered_off(self.environment["NODE"]))
        self.cluster.mark_silent(self.environment["NODE"])


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    """A cluster of its own, with the label and the runtime class of NVIDIA's GPU Operator."""
    folder = tmp_path_factory.mktemp("site")
    images.build(folder / "images")
    with running(folder) as cluster:
        cluster.offer_gpus()
        cluster.kubectl("label", "node", *NODES, "nvidia.com/gpu.present=true")
        runtime = {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "handler": "runc"}
        cluster.apply(runtime | {"metadata": {"name": "nvidia"}})
        yield cluster
        print(cluster.run("get", "pods,events", "--all-namespaces", "-o", "wide").stdout)
        logs = ("logs", "--all-containers", "--prefix", "--ignore-errors", "--tail=30")
        print(cluster.run(*logs, "-n", "cw-snapshot", "-l", "app.kubernetes.io/name").stdout)
        print(cluster.run(*logs, "-n", "training", "-l", "team").stdout)
    for left in Path("/sys/fs/cgroup").glob("*/libpod_parent"):
        with suppress(OSError):  # another podman uses it
            left.rmdir()


def test_the_page_leads_to_a_job_that_heals(site: Kubernetes, tmp_path: Path) -> None:
    with s3_server(site) as s3_url:
        page = PAGE.read_text()
        ours = {"registry": "localhost", "bucket": BUCKET, "s3-url": s3_url}
        ours |= {"key-id": KEYS["AWS_ACCESS_KEY_ID"], "secret-key": KEYS["AWS_SECRET_ACCESS_KEY"]}
        for name, value in ours.items():
            page = page.replace(f"<{name}>", value)
        with ExitStack() as outage:
            reader = Reader(site, tmp_path, outage)
            reader.follow(page)
            assert "repository-key" in (tmp_path / "repository-key.yaml").read_text()
            policy = site.kubectl("get", "-n", "cw-snapshot", "cm/policy", "-o", "yaml")
            assert "keep_completed_for" in policy
            team, (lost, survivor) = reader.team, reader.first
            assert reader.environment["NODE"] == node_of(lost)
            new, stayed = team.training(2)
            assert node_of(new) not in (node_of(lost), node_of(survivor))
            assert name_of(stayed) == name_of(survivor)
            assert stayed["status"]["containerStatuses"] == survivor["status"]["containerStatuses"]
        site.kubectl("wait", "--for=condition=Ready", f"node/{node_of(lost)}", "--timeout=240s")
        wait_for_agents(site)
        assert sorted(team.finish()) == ["begun", "done", "done"], "only the survivor has begun the command"
    assert team.kubectl("get", "jobs", "-o", "jsonpath={.items[0].status.failed}") == "1"
    # The job appends, so the steps after the snapshot are there twice. The first step is not.
    for name, lines in undisturbed(2).items():
        assert set(losses(team.data)[name]) == set(lines)
        assert losses(team.data)[name].count(lines[0]) == 1
