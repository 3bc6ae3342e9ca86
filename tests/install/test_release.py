"""Every form of a release runs, takes, stops and restores a job on a system that has nothing else.

CW_TEST_RELEASE names a folder that `scripts/release` has filled; without it the tests build one.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from tests.install.roots import HERE, debian, need, run, run_in

pytestmark = [pytest.mark.slow, pytest.mark.root]

SOURCE = HERE.parent.parent
ARCH = os.uname().machine
SUITES = ["bullseye", "bookworm", "trixie"]


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if built := os.environ.get("CW_TEST_RELEASE"):
        return Path(built).resolve()
    need("rpm")
    folder = tmp_path_factory.mktemp("release")
    kinds = [f"--only={kind}" for kind in ("wheel", "bundle", "deb", "rpm", "image")]
    run(SOURCE / "scripts/release", "--fast", *kinds, "--out", folder)
    return folder


def one(release: Path, ending: str) -> Path:
    (found,) = release.glob(f"*{ARCH}{ending}")
    return found


def with_bundle(suite: str, release: Path, folder: Path, script: str) -> str:
    need("zstd")
    (folder / "given").mkdir()
    run("tar", "-xf", one(release, ".tar.zst"), "-C", folder / "given")
    return run_in(debian(suite), release, folder, f"ln -s /given/*/bin/cw-snapshot /usr/bin\n{script}")


@pytest.mark.parametrize("suite", SUITES)
def test_the_bundle_on_a_read_only_mount(release: Path, tmp_path: Path, suite: str) -> None:
    script = """
        start
        if grep -E '/given|^(LD_|PYTHON|OPENBLAS|SSL_)' environment; then exit 1; fi
        mkdir /decoy
        for name in libssl.so.3 libz.so.1 libstdc++.so.6 libffi.so.8; do echo broken >/decoy/$name; done
        LD_LIBRARY_PATH=/decoy PYTHONHOME=/decoy take_stop_restore
    """
    assert "nftables works" in with_bundle(suite, release, tmp_path, script)


def test_the_bundle_moves_a_job_between_nodes(release: Path, tmp_path: Path) -> None:
    """Agents, their workers, ip, nft and libnftables all come from the bundle."""
    script = """
        cw-snapshot lab up --node-count 2
        export CW_SNAPSHOT_CLUSTER=/run/cw-snapshot/labs/lab/cluster.json
        start --nodes n1
        cw-snapshot migrate job --from n1 --to n2
        advances
        cw-snapshot stop job
        cw-snapshot lab down
    """
    with_bundle("bullseye", release, tmp_path, script)


def test_the_bundle_trusts_the_machines_authorities(release: Path, tmp_path: Path) -> None:
    ask = "import ssl, botocore.httpsession as s; "
    ask += "print(s.get_cert_path(True), ssl.get_default_verify_paths()[1])"
    script = f"""
        mkdir -p /etc/ssl/certs /etc/pki/tls/certs
        touch /etc/pki/tls/certs/ca-bundle.crt
        /given/*/libexec/python3 -I -c '{ask}'
    """
    assert "/etc/pki/tls/certs/ca-bundle.crt /etc/ssl/certs\n" in with_bundle(
        "trixie", release, tmp_path, script
    )


@pytest.mark.parametrize("suite", SUITES)
def test_the_deb_is_replaced_beneath_a_job(release: Path, tmp_path: Path, suite: str) -> None:
    script = """
        dpkg -i /release/*_$(dpkg --print-architecture).deb
        ls /usr/share/man/man1/cw-snapshot.1 /lib/systemd/system/cw-snapshot-agent.service
        start
        dpkg -i /release/*_$(dpkg --print-architecture).deb
        take_stop_restore
        dpkg --purge cw-snapshot
        [ ! -e /opt/cw-snapshot ]
        advances
    """
    run_in(debian(suite), release, tmp_path, script)


def test_the_rpm_without_util_linux(release: Path, tmp_path: Path) -> None:
    """As in the minimal images of RHEL. Debian's glibc is not in rpm's database, hence --nodeps."""
    need("rpm")
    install = f'rpm --root "$PWD" --nodeps --install release/*.{ARCH}.rpm'
    script = "rm /usr/bin/nsenter /usr/bin/unshare; start; take_stop_restore"
    run_in(debian("bookworm"), release, tmp_path, script, outside=install)


def test_the_image(release: Path, tmp_path: Path) -> None:
    need("podman", "runc")
    # podman wants a short path for its sockets.
    own = ["unshare", "--mount", "sh", "-ec", 'mount -t tmpfs run /run; exec "$@"', "sh"]
    podman = ["podman", f"--root={tmp_path}", "--storage-driver=vfs", "--cgroup-manager=cgroupfs"]
    podman += ["--events-backend=none", "--runtime=runc"]
    options = ["--rm", "--privileged", "--network=none", "--ulimit=nofile=1024", "--ulimit=nproc=9000"]
    options += [
        f"--volume={HERE}:/tests:ro",
        "--entrypoint=sh",
        "--env=JOB=while sleep 1; do mkdir -p alive; done",
    ]
    image = f"oci-archive:{one(release, '.oci.tar')}"
    run(*own, *podman, "run", *options, image, "-exc", ". /tests/steps.sh; start; take_stop_restore")


@pytest.mark.parametrize(("suite", "python"), [("bookworm", "3.11"), ("trixie", "3.13")])
def test_the_wheel_leads_to_setup_criu(release: Path, tmp_path: Path, suite: str, python: str) -> None:
    (wheel,) = release.glob(f"cw_snapshot-*{ARCH}.whl")
    assert wheel.name.endswith(f"-py3-none-manylinux_2_28_{ARCH}.whl")
    options = ["--only-binary=:all:", f"--python-version={python}", f"--dest={tmp_path}/given"]
    run(sys.executable, "-m", "pip", "download", *options, wheel)
    script = f"""
        python3 -m venv /opt/venv
        PATH=/opt/venv/bin:$PATH
        pip install --quiet --no-compile --no-index --find-links /given /release/{wheel.name}
        cw-snapshot doctor | grep 'cw-snapshot setup-criu'
        start >said 2>&1
        grep 'cw-snapshot setup-criu' said
        cw-snapshot setup-criu /release/*{ARCH}.tar.zst
        take_stop_restore
    """
    run_in(debian(suite, python=True), release, tmp_path, script)


def test_pip_installs_from_a_git_url(release: Path, wheel_from_git: Path, tmp_path: Path) -> None:
    """Built by this machine's compiler, and run by the newest Debian's Python."""
    wheels = tmp_path / "given"
    options = ["--only-binary=:all:", "--python-version=3.13", f"--dest={wheels}"]
    run(sys.executable, "-m", "pip", "download", *options, wheel_from_git)
    script = f"""
        python3 -m venv /opt/venv
        PATH=/opt/venv/bin:$PATH
        pip install --quiet --no-compile --no-index /given/*.whl
        cw-snapshot setup-criu /release/*{ARCH}.tar.zst
        start
        take_stop_restore
    """
    run_in(debian("trixie", python=True), release, tmp_path, script)
