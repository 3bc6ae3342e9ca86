"""Redirected ports are reserved, and only ours are released. tests/lab has the case of a real job."""

import subprocess
import sys

import pytest

from cw_snapshot.snapshot.network.translation import reserved_ports
from cw_snapshot.snapshot.network.translation.route_records import Redirect

pytestmark = pytest.mark.root

PROGRAM = """
import os, subprocess
from pathlib import Path
from cw_snapshot.snapshot.kernel.net import nft
from cw_snapshot.snapshot.network.translation import reserved_ports
from cw_snapshot.snapshot.network.translation.route_records import Redirect

setting = Path("/proc/sys/net/ipv4/ip_local_reserved_ports")
setting.write_text("40001,50000")
if os.environ["READ_ONLY"]:
    subprocess.run(["mount", "--bind", "-o", "ro", "/proc/sys", "/proc/sys"], check=True)

def reserve(table, *ports):
    nft.apply(f"add table inet {table}")
    redirects = [Redirect("tcp", "10.0.0.1", port, "10.0.0.2") for port in ports]
    reserved_ports.reserve(table, [*redirects, Redirect("tcp", "10.0.0.3", 45000, "10.0.0.2")], ["10.0.0.1"])

def release():
    reserved_ports.release_unused()
    print(setting.read_text().strip())

reserve("first", 40000, 40001, 40002)
reserve("second", 40002, 40010)
release()
nft.apply("delete table inet first")
release()
nft.apply("delete table inet second")

def fail(commands): raise nft.NftError("no memory")
works, nft._run = nft._run, fail
release()
nft._run = works
release()
print(reserved_ports._record_path().exists())
"""


@pytest.mark.parametrize("read_only", ["", "yes"], ids=["node", "container"])
def test_ports_stay_reserved_until_their_table_is_known_to_be_gone(read_only):
    command = ["unshare", "--net", "--mount", "env", f"READ_ONLY={read_only}", sys.executable, "-c", PROGRAM]
    assert subprocess.check_output(command, text=True).split() == [
        "40000-40002,40010,50000",
        "40001-40002,40010,50000",
        "40001-40002,40010,50000",
        "40001,50000",
        "False",
    ]


def test_ports_that_can_not_be_reserved_are_named(monkeypatch, tmp_path):
    monkeypatch.setattr(reserved_ports, "RECORDS_FOLDER", tmp_path)
    monkeypatch.setattr(reserved_ports, "_SETTING", tmp_path / "missing")
    redirects = [Redirect("tcp", "10.0.0.1", port, "10.0.0.2") for port in (40000, 40001)]
    with pytest.raises(reserved_ports.NotReservedError, match="Add 40000-40001 to this node's"):
        reserved_ports.reserve("table", redirects, ["10.0.0.1"])
