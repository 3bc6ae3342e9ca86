"""The table of descriptor and mapping types, against criu's images."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.descriptors import image_findings, node_findings, table
from cw_snapshot.snapshot.files.descriptors.locks import JobFileLock
from cw_snapshot.snapshot.files.descriptors.needs import NodeNeeds
from cw_snapshot.snapshot.files.descriptors.table import DescriptorInfo, DescriptorType
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT

PROJECT = Path(__file__).parents[5]


def test_the_modules_that_the_rows_name_exist() -> None:
    assert all((PROJECT / "snapshot" / check).is_file() for row in table.TABLE for check in row.checks)


def test_every_type_of_criu_has_a_row() -> None:
    fields = images.message("fdinfo", "file_entry").DESCRIPTOR.fields
    assert {field.name for field in fields if field.message_type} == set(image_findings.ROWS)


@pytest.mark.parametrize(
    ("seen", "row"),
    [
        (DescriptorInfo("/data/loop", stat.S_IFBLK, os.makedev(7, 0)), table.OTHER_DEVICE),
        (DescriptorInfo("/dev/mem", stat.S_IFCHR, os.makedev(1, 1)), table.OTHER_DEVICE),
        (DescriptorInfo("/dev/shm/x (deleted)", stat.S_IFREG), table.DELETED),
        (DescriptorInfo("/dev/infiniband/uverbs0", stat.S_IFCHR), table.RDMA),
        (DescriptorInfo("anon_inode:[infinibandevent]"), table.RDMA),
        (DescriptorInfo("/secretmem (deleted)", stat.S_IFREG, file_system=0x5345434D), table.UNKNOWN),
        (
            DescriptorInfo("/run/netns/a", stat.S_IFREG, file_system=table.NSFS, outside=True),
            table.OTHER_NAMESPACE,
        ),
        (DescriptorInfo("/anon_inode:[io_uring]"), table.IO_URING),
        (DescriptorInfo("/fuse/hidden"), table.FILE),
        (DescriptorInfo("socket:[1]", protocol="UDPLITEv6"), table.UDP),
        (DescriptorInfo("socket:[1]", protocol="SCTP"), table.UNKNOWN),
        (DescriptorInfo("anon_inode:[of a later kernel]"), table.UNKNOWN),
        (DescriptorInfo("[of a later kernel]"), table.UNKNOWN),
    ],
)
def test_rows(seen: DescriptorInfo, row: DescriptorType) -> None:
    assert table.classify(seen) is row


@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.text(), st.integers(0, 0xFFFF))
def test_any_name_has_a_row(name: str, mode: int) -> None:
    assert table.classify(DescriptorInfo(name, mode)) in table.TABLE
    assert not JobFileLock("/a", "flock", write=True).conflicts(name)


@settings(max_examples=100, derandomize=True, deadline=None)
@given(data=st.binary(max_size=40))
def test_any_pipe_image_is_read_or_refused(tmp_path_factory: pytest.TempPathFactory, data: bytes) -> None:
    (path := tmp_path_factory.getbasetemp() / "fifo-data.img").write_bytes(data)
    try:
        assert len(list(images.filled_pipes(path))) <= len(data) // 4
    except images.ImageDamagedError:
        assert data


def test_too_few_huge_pages() -> None:
    (finding,) = node_findings.findings(NodeNeeds(huge_pages=[{"exponent": 21, "bytes": 1 << 50}]), ROOT)
    assert (finding.code, finding.evidence.partition(",")[0]) == (
        "huge-pages",
        f"{1 << 29} of 2048 KiB needed",
    )
