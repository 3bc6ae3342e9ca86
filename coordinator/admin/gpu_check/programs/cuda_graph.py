"""A CUDA graph that is captured once and launched at each step."""

from __future__ import annotations

from ctypes import addressof, byref, c_size_t, c_uint64, c_void_p

from cw_snapshot.coordinator.admin.gpu_check.programs.cuda_calls import Gpu, call, expect

CAPTURE_GLOBAL = 0
KERNEL = b"""
.version 7.0
.target sm_70
.address_size 64
.visible .entry count(.param .u64 counter)
{
    .reg .u64 %generic, %global;
    ld.param.u64 %generic, [counter];
    cvta.to.global.u64 %global, %generic;
    red.global.add.u64 [%global], 1;
    ret;
}
"""
"""PTX, which the driver compiles itself. It adds 1 to a counter."""


class CountingGraph:
    """A graph of two nodes: a kernel that counts the launches, and a copy of the counter.

    The copy equals the step's number only if the graph has run at each step.
    """

    def __init__(self, gpu: Gpu) -> None:
        self._gpu = gpu
        self._copy = gpu.allocate(8)
        self._stream = c_void_p()
        self._executable = c_void_p()
        driver = gpu.driver
        counter = gpu.allocate(8)
        module = c_void_p()
        kernel = c_void_p()
        graph = c_void_p()
        gpu.write(counter, bytes(8))
        call(driver, "cuCtxSynchronize")
        call(driver, "cuModuleLoadData", byref(module), KERNEL)
        call(driver, "cuModuleGetFunction", byref(kernel), module, b"count")

        call(driver, "cuStreamCreate", byref(self._stream), 0)
        call(driver, "cuStreamBeginCapture_v2", self._stream, CAPTURE_GLOBAL)
        one_thread = (1,) * 6  # x, y and z of the grid, and of the block
        arguments = (c_void_p * 1)(addressof(counter))
        call(driver, "cuLaunchKernel", kernel, *one_thread, 0, self._stream, arguments, None)
        call(driver, "cuMemcpyDtoDAsync_v2", self._copy, counter, c_size_t(8), self._stream)
        call(driver, "cuStreamEndCapture", self._stream, byref(graph))
        call(driver, "cuGraphInstantiateWithFlags", byref(self._executable), graph, c_uint64(0))

    def step(self, step: int) -> None:
        call(self._gpu.driver, "cuGraphLaunch", self._executable, self._stream)
        count_is_right = self._gpu.holds(self._copy, step.to_bytes(8, "little"))
        expect(count_is_right, f"the graph gave a wrong result at step {step}")
