"""A bucket in memory that answers each request after 25 ms, and lists as S3 does: 1,000 names at a time."""

from __future__ import annotations

import threading
import time
from bisect import bisect_left
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from benchmarks.exchange import DELAY
from tests.support.s3.memory_store import MemoryStore, Request

_PAGE = 1000


class DistantBucket(MemoryStore):
    def __init__(self) -> None:
        super().__init__(Path(), tls=False)
        self.RequestHandlerClass = _DelayedRequest
        self.names: list[str] = []
        self.requests: list[str] = []

    def fill(self, prefix: str, objects: Mapping[str, bytes]) -> None:
        self.objects |= {f"{prefix}/{name}": data for name, data in objects.items()}
        self.names = sorted(self.objects)

    def address(self, prefix: str) -> str:
        return f"s3://snapshots/{prefix}?endpoint=http://127.0.0.1:{self.server_port}"

    def count(self) -> int:
        return len(self.requests)


class _DelayedRequest(Request):
    server: DistantBucket

    def parse_request(self) -> bool:
        time.sleep(DELAY)
        self.server.requests.append(self.raw_requestline.decode())
        return super().parse_request()

    def end_headers(self) -> None:
        self.send_header("Last-Modified", self.date_time_string())  # restic insists on it
        super().end_headers()

    def list(self, prefix: str) -> None:
        names = self.server.names
        token = dict(parse_qsl(urlsplit(self.path).query)).get("continuation-token", prefix)
        first = bisect_left(names, token)
        page = [name for name in names[first : first + _PAGE + 1] if name.startswith(prefix)]
        more = "".join(f"<NextContinuationToken>{name}</NextContinuationToken>" for name in page[_PAGE:])
        entries = "".join(
            f"<Contents><Key>{name}</Key><Size>{len(self.server.objects[name])}</Size><ETag>0</ETag>"
            "<LastModified>2026-01-01T00:00:00.000Z</LastModified><StorageClass>STANDARD</StorageClass></Contents>"
            for name in page[:_PAGE]
        )
        truncated = f"<IsTruncated>{'true' if more else 'false'}</IsTruncated>"
        body = f"<ListBucketResult>{truncated}{more}{entries}</ListBucketResult>".encode()
        self.answer(200, len(body))
        self.wfile.write(body)


@contextmanager
def distant_bucket() -> Iterator[DistantBucket]:
    with DistantBucket() as bucket:
        threading.Thread(target=bucket.serve_forever, daemon=True).start()
        try:
            yield bucket
        finally:
            bucket.shutdown()
