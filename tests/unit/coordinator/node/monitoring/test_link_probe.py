"""A link test's listener, on loopback: only for its key, and only for its time."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.node import topics
from tests.support.engine import eventually


def ask(topic: str, **question: Any) -> Any:
    unused: Any = None
    return topics.answer(topic, "n1", unused, {"key": "right", "patience": 60} | question, {})


def test_only_the_key_gets_data() -> None:
    opened = ask("link-listen", nics={"lo": "127.0.0.1", "no-such-nic": "127.0.0.1"}, seconds=300)
    try:
        assert list(opened["errors"]) == ["no-such-nic"]
        path = {"nic": "lo", "address": "127.0.0.1", "peer": "127.0.0.1", "port": opened["ports"]["lo"]}
        for key in ("wrong", "right"):
            (result,) = ask("link-measure", paths=[path], seconds=0.01, key=key)["results"]
            assert (result["rate"] > 0) == (key == "right")
    finally:
        ask("link-close")


def test_the_listener_ends_without_its_command() -> None:
    port = ask("link-listen", nics={"lo": "127.0.0.1"}, seconds=0.05)["ports"]["lo"]
    row = f"0100007F:{port:04X} 00000000:0000 0A"
    eventually("it is closed", lambda: row not in Path("/proc/net/tcp").read_text(), 60)
