"""What `test_gpu_sharing.py` shares with other tests."""

from __future__ import annotations

from pathlib import Path

from tests.support import real_nccl
from tests.support.engine import eventually
from tests.support.fake_nccl.harness import JOB, NcclJob

SOURCE = Path(__file__).with_name("sharing_library.c")


class SharingJob:
    """sharing_library.c under `run`, as a library that is named like Transformer Engine's."""

    def __init__(self, machine: NcclJob, *options: str) -> None:
        self.machine = machine
        self.engine = machine.engine
        folder = self.engine.folder
        self.library = real_nccl.compile_job(
            [SOURCE], folder / "libtransformer_engine.so", "-shared", "-fPIC"
        )
        program = real_nccl.compile_job([SOURCE], folder / "program", "-DPROGRAM", str(self.library))
        self.engine.job(JOB, [program, folder], *options)
        self.trains()

    def order(self, words: str) -> None:
        order = self.engine.folder / "order"
        order.with_suffix(".new").write_text(words)
        order.with_suffix(".new").rename(order)
        eventually(f"the job has done {words}", lambda: not order.exists())

    def trains(self) -> None:
        seen = len(self.engine.log(JOB))
        eventually("the job goes on", lambda: len(self.engine.log(JOB)) > seen + 2)
