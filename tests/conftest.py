"""Fixtures of all tiers."""

from __future__ import annotations

import gc
import logging
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest
from hypothesis import settings

pytest.register_assert_rewrite("tests.support")

from cw_snapshot.coordinator.host.logs.handler import OUR_LOGGERS, installed_handler
from cw_snapshot.coordinator.host.logs.operation_id import set_thread_operation
from cw_snapshot.lab.etcd import LabEtcd
from tests.support import criu_variants, fake_cudart, prefork, real_nccl
from tests.support.criu_variants import USUAL, VARIANTS, Variant
from tests.support.engine import Engine, require_criu
from tests.support.etcd import EmptyEtcd, running_etcd
from tests.support.shared import shared
from tests.support.tiers.selection import chosen_tier

pytest_plugins = [f"tests.support.tiers.{name}" for name in ("durations", "selection", "skips")]

_CHOSEN = pytest.StashKey[Variant]()

# Tests stay away from this machine's syslog and agent.
os.environ |= {"CW_SNAPSHOT_AUDIT_SOCKET": "", "CW_SNAPSHOT_SOCKET": "/nonexistent/agent.sock"}

# Checks of running jobs cost CPU time, and would use up the faults that a test has planned for the driver.
os.environ.setdefault("CWSNAP_FIRST_CHECK_S", "0")

os.environ["FAKE_NCCL_SHM_TAG"] = real_nccl.SHM_TAG

# Many images set this. With it `print` writes a line and its end apart, and ranks that share a log mix
# their lines.
os.environ.pop("PYTHONUNBUFFERED", None)

# A busy machine is slow, and that is no fault of what is tested.
settings.register_profile("unhurried", parent=settings(), deadline=None)
settings.load_profile("unhurried")


def pytest_addoption(parser: pytest.Parser) -> None:
    names = [v.name for v in VARIANTS]
    parser.addoption(
        "--criu-variant", choices=names, help="run the whole root tier with this criu, on this kernel"
    )
    parser.addoption("--no-prefork", action="store_true", help="start every command and agent afresh")


@cache
def start_grpc_threads() -> object:
    """Start gRPC's threads in this network namespace, and return the channel that keeps them running.

    Some tests move the main thread into other namespaces. Threads that gRPC started from there, after a
    fork or after its last channel closed, would stay there and reach no agent in later tests.
    """
    with pytest.MonkeyPatch.context() as only_here:  # the commands under test keep gRPC's defaults
        only_here.setenv("GRPC_ENABLE_FORK_SUPPORT", "0")
        only_here.setenv("GRPC_VERBOSITY", "ERROR")
        import grpc

        return grpc.insecure_channel("unix:/nonexistent")


def _missing_programs() -> list[str]:
    """A line for the second criu and for the real NCCL, if it is not there. The first tier uses neither."""
    return [line for line in (criu_variants.missing(), real_nccl.missing()) if line]


def pytest_configure(config: pytest.Config) -> None:
    start_grpc_threads()
    # A script's `&` ignores SIGINT, and the commands that tests interrupt would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Without these, tests would quietly have fewer cases, or use our stand-in for NCCL.
    if config.getoption("--tier") not in (None, "first") and _missing_programs():
        raise pytest.UsageError(*_missing_programs())
    name = config.getoption("--criu-variant")
    if name is None:
        return
    config.stash[_CHOSEN] = variant = next(v for v in VARIANTS if v.name == name)
    if not criu_variants.there(variant):
        raise pytest.UsageError(criu_variants.missing())
    os.environ |= variant.environment()  # for tests that use the engine in this process


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keep the garbage collector from searching modules and collected tests, which stay to the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_report_header(config: pytest.Config) -> list[str]:
    if chosen_tier(config) == "first":
        return ["the first tier of tests; CONTRIBUTING.md has the others"]
    return [
        *criu_variants.header(),
        real_nccl.missing() or f"NCCL {real_nccl.VERSION}, over a stand-in for CUDA",
    ]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if chosen_tier(terminalreporter.config) == "first":
        return
    for line in _missing_programs():
        terminalreporter.write_line(line, yellow=True, bold=True)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Expand `every_criu`. With `others_slow=True`, all variants but the usual one are slow tests."""
    every = metafunc.definition.get_closest_marker("every_criu")
    if every and _CHOSEN not in metafunc.config.stash:
        wanted = (USUAL.name, *every.args) if every.args else [v.name for v in VARIANTS]
        there = [v for v in VARIANTS if v.name in wanted and criu_variants.there(v)]
        slow = {v for v in there if v.slow and v.name not in every.args}
        if every.kwargs.get("others_slow"):
            slow = set(there) - {USUAL}
        marks = {v: [pytest.mark.slow] if v in slow else [] for v in there}
        for variant in set(there) - {USUAL}:  # the first tier installs only one criu
            marks[variant].append(pytest.mark.merge)
        metafunc.parametrize("criu_variant", [pytest.param(v, id=v.name, marks=marks[v]) for v in there])


@pytest.fixture
def criu_variant(request: pytest.FixtureRequest) -> Variant:
    """The criu and the kernel of this test; tests marked `every_criu` get each in turn."""
    return request.config.stash.get(_CHOSEN, USUAL)


@pytest.fixture(scope="session")
def prefork_server() -> Iterator[str]:
    with prefork.server() as address:
        yield address


@pytest.fixture(scope="session")
def started_afresh() -> set[tuple[str, ...]]:
    """The kinds of commands that quick tests have started without the prefork server."""
    return set()


@pytest.fixture
def forks(request: pytest.FixtureRequest, started_afresh: set[tuple[str, ...]]) -> Iterator[None]:
    """Let this test's commands and lab agents start without their imports (tests/support/prefork)."""
    if request.config.getoption("--no-prefork"):
        yield
        return
    started = started_afresh if request.node.get_closest_marker("quick") else None
    with prefork.using(request.getfixturevalue("prefork_server"), started=started):
        yield


@pytest.fixture
def engine(tmp_path: Path, criu_variant: Variant, forks: None) -> Iterator[Engine]:
    """cw-snapshot with a state directory and a repository of its own; ends every job it started.

    Fails, and does not skip, where criu can't work: a root tier that skips proves nothing.
    """
    require_criu(criu_variant)
    made = Engine(tmp_path, criu_variant)
    try:
        yield made
    finally:
        made.clean_up()


@pytest.fixture(autouse=True)
def no_logging_left() -> Iterator[None]:
    """Undo the `set_up_logging` of a command or an agent's call that has run in the test's own process."""
    hooks = (sys.excepthook, threading.excepthook)
    yield
    sys.excepthook, threading.excepthook = hooks
    set_thread_operation("")
    handler = installed_handler()
    if handler:
        logging.root.removeHandler(handler)
        for name in OUR_LOGGERS:
            logging.getLogger(name).setLevel(logging.NOTSET)


@pytest.fixture(autouse=True)
def nccl_files() -> Iterator[None]:
    """Remove what killed ranks have left in /dev/shm. It is torn down after the fixtures that end jobs."""
    yield
    for path in real_nccl.shared_memory():
        path.unlink(missing_ok=True)


@pytest.fixture(scope="session")
def etcd_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabEtcd]:
    with running_etcd(tmp_path_factory.mktemp("etcd")) as server:
        yield server


@pytest.fixture
def etcd(etcd_server: LabEtcd, tmp_path: Path) -> Iterator[EmptyEtcd]:
    """An empty store in a real etcd of one member. A test may kill or pause `etcd.server`."""
    yield EmptyEtcd.on(etcd_server, tmp_path)
    if etcd_server.state("etcd1") != "up":
        etcd_server.revive()


@pytest.fixture(autouse=True)
def last_cleanup() -> Iterator[ExitStack]:
    """Closed after the fixtures that a test has asked for, and so after its jobs have ended."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def lasting(last_cleanup: ExitStack) -> Path:
    """A folder whose files a snapshot expects to stay, unlike those in /tmp."""
    return Path(last_cleanup.enter_context(tempfile.TemporaryDirectory(prefix="cw-test-", dir="/var/tmp")))


@pytest.fixture(scope="session")
@shared
def built(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Compiled test jobs, by name."""
    from tests.support.build import build_jobs

    return build_jobs(tmp_path_factory.mktemp("jobs"))


@pytest.fixture(scope="session")
@shared
def cuda_torch(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The variables with which Python runs torch's CUDA build on stand-ins."""
    folder = tmp_path_factory.mktemp("cuda")
    variables = fake_cudart.build(folder)
    folder.chmod(0o755)  # for a container's user
    # Compile torch here: a container can't keep the result.
    imports = "import torch._dynamo, torch.distributed.fsdp"
    subprocess.run([sys.executable, "-c", imports], env=os.environ | variables, check=True)
    return variables
