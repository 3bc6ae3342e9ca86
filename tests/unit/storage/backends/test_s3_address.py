from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.errors import ExitCode
from cw_snapshot.storage.backends.s3_address import S3Address, parse_s3
from cw_snapshot.storage.errors import UnsupportedUrlError


@pytest.mark.parametrize(
    ("url", "address"),
    [
        ("s3://bucket", S3Address("bucket")),
        ("s3://bucket/", S3Address("bucket")),
        ("s3://bucket/a/b/", S3Address("bucket", "a/b/")),
        (
            "s3://b-1.x/a?endpoint=https://10.0.0.1:9000/&region=eu-west-3&path_style=false&ca=/etc/ca.pem"
            "&checksum=crc64nvme&client=boto3&patience=20",
            S3Address(
                "b-1.x", "a/", "https://10.0.0.1:9000", "eu-west-3", False, Path("/etc/ca.pem"), "crc64nvme",
                timedelta(seconds=20),
            ),
        ),
    ],
)  # fmt: skip
def test_addresses(url: str, address: S3Address) -> None:
    assert parse_s3(url) == address


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("s3://", "bucket"),
        ("s3:///prefix", "bucket"),
        ("s3://b", "bucket"),
        ("s3://buck et/x", "bucket"),
        ("s3://bucket/../x", "prefix"),
        ("s3://bucket/.hidden", "prefix"),
        ("s3://bucket/a//b", "prefix"),
        ("s3://bucket/x#y", "#"),
        ("s3://key:hunter2@bucket/x", "keys"),
        ("s3://bucket/x?secret=hunter2", "no option"),
        ("s3://bucket/x?region=a&region=b", "twice"),
        ("s3://bucket/x?region=", "without a value"),
        ("s3://bucket/x?endpoint=10.0.0.1:9000", "endpoint"),
        ("s3://bucket/x?endpoint=ftp://host", "endpoint"),
        ("s3://bucket/x?endpoint=http://key:hunter2@host", "endpoint"),
        ("s3://bucket/x?endpoint=http://[::1", ""),
        ("s3://bucket/x?path_style=yes", "path_style"),
        ("s3://bucket/x?checksum=md5", "checksum"),
        ("s3://bucket/x?sse=kms", "AES256, aws:kms"),
        ("s3://bucket/x?sse_kms_key_id=alias/a", "needs sse=aws:kms"),
        ("s3://bucket/x?sse=AES256&sse_kms_key_id=alias/a", "needs sse=aws:kms"),
        ("s3://bucket/x?sse=aws:kms&sse_kms_key_id=a%0D%0Ab", "without spaces"),
        ("s3://bucket/x?client=curl", "client"),
        ("s3://bucket/x?patience=-1", "patience"),
        ("s3://bucket/x?patience=1e9", "patience"),
    ],
)
def test_what_is_no_address(url: str, why: str) -> None:
    with pytest.raises(UnsupportedUrlError) as error:
        parse_s3(url)
    assert error.value.exit_code == ExitCode.USAGE
    assert why in error.value.message
    assert "hunter2" not in str(error.value)


@given(st.text(max_size=60))
def test_any_text_is_an_address_or_refused(text: str) -> None:
    try:
        address = parse_s3("s3://" + text)
    except UnsupportedUrlError:
        return
    assert address.bucket


def test_messages_name_the_place() -> None:
    assert parse_s3("s3://bucket/a?endpoint=http://h:1&region=x").location == "s3://bucket/a at http://h:1"
    assert parse_s3("s3://bucket").location == "s3://bucket"
