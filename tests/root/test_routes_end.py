"""A tree's translation ends with it, even while its agent is mending the table."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.root

RACE = """
import subprocess, time
from cw_snapshot.snapshot.kernel.net import nft
from cw_snapshot.snapshot.network.translation import route_records
from cw_snapshot.snapshot.network import routes

with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as init:
    told = dict.fromkeys(("own", "aliases", "connections", "retired"), [])
    told |= {"moves": {}, "former": None, "here": ["10.0.0.3"]}
    told["redirects"] = [["tcp", "10.0.0.2", 7000, "10.0.0.3"]]
    routes.TreeRoutes("job", 0, init.pid).switch(told)
    folder, tables = route_records.folder_of(init.pid), nft.tables
    assert tables()

    def after_its_end():
        init.stdin.close()
        while folder.exists():
            time.sleep(0.01)
        return tables()

    nft.tables = after_its_end
    routes.maintain()
    print(tables())
"""


def test_no_table_comes_back() -> None:
    assert subprocess.check_output(["unshare", "--net", sys.executable, "-c", RACE], text=True) == "[]\n"
