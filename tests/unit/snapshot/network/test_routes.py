"""A tree's record of translations."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from cw_snapshot.snapshot.network.routes import switched
from cw_snapshot.snapshot.network.translation import route_records
from cw_snapshot.snapshot.network.translation.route_records import Flow, RouteRecord

GOLDEN = Path(__file__).with_name("golden")
FLOW = Flow("tcp", "10.0.0.1", 1, "10.0.0.2", 2)


def test_the_first_format_stays_readable(tmp_path: Path) -> None:
    record = route_records.read(GOLDEN)
    assert record.flows == ((FLOW, "10.0.0.3"),)
    route_records.write(tmp_path, record)
    assert (tmp_path / "record").read_text() == (GOLDEN / "record").read_text().strip()


def test_switching_twice_changes_nothing_on_the_way_out_or_home() -> None:
    record, old = RouteRecord(), FLOW.remote
    for new in ("10.0.0.3", "10.0.0.4", FLOW.remote):
        routes = {"moves": {old: new}, "connections": [FLOW.to(old)]}
        routes |= {key: [] for key in ("own", "aliases", "redirects", "retired", "here")}
        record, old = switched(replace(record, fenced=((FLOW, old, new),)), routes), new
        assert switched(record, routes) == record
        assert record.empty if new == FLOW.remote else record.flows == ((FLOW, new),)
