"""Lists the calls, phases and fields that pass between a command and the agents, without their values.

A test compares the list of hollow nodes with that of real ones, for which it runs this module:

    python -m benchmarks.hollow.messages FILE COMMAND...
"""

from __future__ import annotations

import atexit
import json
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from google.protobuf.json_format import MessageToDict
from grpc.aio._channel import Channel

from cw_snapshot.coordinator.protocol.wire import service

_FIELD = re.compile("[a-z_]+")
"""Any other key is data, such as a node's name or an address."""
_KINDS = ("topic", "phase", "step")
"""The fields whose values say what kind of message it is."""


def fields_of(value: object, path: str) -> Iterator[str]:
    """Yield the path of each field, also within JSON that a text holds."""
    if isinstance(value, str) and value.startswith("{"):
        value = json.loads(value)
    if isinstance(value, list):
        for item in value:
            yield from fields_of(item, path)
    elif isinstance(value, dict):
        path += "".join(f"({value[kind]})" for kind in _KINDS if kind in value)
        for key, item in value.items():
            yield from fields_of(item, f"{path}.{key if _FIELD.fullmatch(key) else '*'}")
    yield path


def record(target: Path) -> None:
    """Write the fields of all messages with agents to a file, when this process exits."""
    fields: set[str] = set()

    def recording(open_method: Callable[..., Any]) -> Callable[..., Any]:
        def open_recorded(channel: Channel, method: str, request_serializer: Any, response_deserializer: Any):
            def note(message: Any, direction: str) -> Any:
                if method.split("/")[1] in (service.SERVICE, service.SERVICE_OF_ALL_VERSIONS):
                    document = MessageToDict(message, preserving_proto_field_name=True)
                    fields.update(fields_of(document, f"{method.rpartition('/')[2]} {direction}"))
                return message

            return open_method(
                channel,
                method,
                lambda request: request_serializer(note(request, "request")),
                lambda data: note(response_deserializer(data), "reply"),
            )

        return open_recorded

    Channel.unary_unary = recording(Channel.unary_unary)
    Channel.stream_stream = recording(Channel.stream_stream)
    atexit.register(lambda: target.write_text("\n".join(sorted(fields))))


if __name__ == "__main__":
    from cw_snapshot.cli.main import run

    record(Path(sys.argv.pop(1)))
    sys.exit(run())
