"""Loaders that stream one shard again and again, as docs/guides/programs.md says. And their store."""

import http.server
import io
import os
import random
import re
import sys
import tarfile
import zlib
from pathlib import Path

from steps import done, report, steps

GUIDE = Path(__file__).parents[3] / "docs/guides/programs.md"
SAMPLES, SAMPLE_BYTES = 300, 300_000


def from_guide(function):
    (block,) = (one for one in re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.S) if function in one)
    exec(block, names := {})  # noqa: S102
    return names[function]


def consume(epoch):
    def endless():
        while True:
            yield from epoch()

    for step, data in zip(steps(), endless(), strict=False):
        report(step, zlib.crc32(data))
    done()


def with_webdataset():
    dataset = from_guide("samples")(f"{os.environ['STORE']}/data/shard.tar")
    consume(lambda: (sample["bin"] for sample in dataset))


def with_boto3():
    import boto3

    keys = {"aws_access_key_id": "any", "aws_secret_access_key": "any", "region_name": "any"}
    s3, chunks = boto3.client("s3", endpoint_url=os.environ["STORE"], **keys), from_guide("chunks")

    def epoch():
        pending = b""  # the chunk before a reset may be short
        for chunk in chunks(s3, "data", "shard.tar", SAMPLE_BYTES):
            pending += chunk
            if len(pending) >= SAMPLE_BYTES:
                yield pending[:SAMPLE_BYTES]
                pending = pending[SAMPLE_BYTES:]

    consume(epoch)


def store():
    """Serve the shard under every name, with ranges."""
    with tarfile.open(fileobj=(shard := io.BytesIO()), mode="w") as archive:
        for number in range(SAMPLES):
            member = tarfile.TarInfo(f"{number}.bin")
            member.size = SAMPLE_BYTES
            archive.addfile(member, io.BytesIO(random.Random(number).randbytes(SAMPLE_BYTES)))  # noqa: S311
    content = shard.getbuffer()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_HEAD(self):
            asked = re.match(r"bytes=(\d+)-", self.headers.get("Range", ""))
            first = int(asked[1]) if asked else 0
            self.send_response(206 if asked else 200)
            if asked:
                self.send_header("Content-Range", f"bytes {first}-{len(content) - 1}/{len(content)}")
            self.send_header("Content-Length", str(len(content) - first))
            self.send_header("ETag", '"1"')
            self.end_headers()
            return first

        def do_GET(self):
            self.wfile.write(content[self.do_HEAD() :])

    server = http.server.ThreadingHTTPServer(("", 9000), Handler)
    print("ready", flush=True)
    server.serve_forever()


globals()[sys.argv[1]]()
