"""Reads the GPUs' health from NVML, in a process of its own: a sick driver hangs or crashes its callers.

Each line on stdin requests a reading, which is printed as a line of JSON, and says how many seconds to wait
for the next request. The process must keep running to receive Xid errors, but not for ever: a GPU can't be
reset while it has clients.

Numbers and layouts are those of nvml.h, checked against NVIDIA's nvidia-ml-py 13.620.
"""

from __future__ import annotations

import ctypes
import json
import os
import select
import time
from ctypes import byref, c_int, c_int64, c_uint, c_uint64, c_void_p
from typing import TYPE_CHECKING, Any, TypedDict

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.topics import GpuHealthJson

LIBRARY = "CW_SNAPSHOT_LIBNVML"
_NO_PERMISSION = 4
_DRIVER_NOT_LOADED = 9
_FUNCTION_NOT_FOUND = 13
_GPU_IS_LOST = 15
_ECC_CORRECTED = 0
_ECC_VOLATILE = 0
_SENSOR_ON_DIE = 0
_SLOWDOWN_THRESHOLD = 1
_XID_EVENT = 8
_STRUCT_VERSION_1 = 1 << 24
_SLOWDOWN_MARGIN = 194
_RECOVERY_ACTION = 230
"""NVML's field ids for the temperature margin at which a GPU throttles itself, and for the action that a
faulty GPU needs: NVML_FI_DEV_TEMPERATURE_SLOWDOWN_TLIMIT and NVML_FI_DEV_GET_GPU_RECOVERY_ACTION.
"""
_MOST_EVENTS = 1000
"""The maximum number of NVML events, such as Xid errors, in one reading. A broken GPU can raise them without
end.
"""


class NvmlReading(TypedDict):
    """One line of this program's output."""

    gpus: list[GpuHealthJson]
    problem: str


class _Field(ctypes.Structure):
    """NVML's nvmlFieldValue_t, which holds one queried value of a GPU. Its 8-byte union is read as an int."""

    _fields_ = (
        ("field", c_uint), ("scope", c_uint), ("time", c_int64), ("latency", c_int64),
        ("type", c_uint), ("status", c_uint), ("value", c_int), ("rest", c_uint),
    )  # fmt: skip


class _Event(ctypes.Structure):
    """NVML's nvmlEventData_t, which describes one event of a GPU, such as an Xid error."""

    _fields_ = (("device", c_void_p), ("type", c_uint64), ("data", c_uint64), ("instances", c_uint * 2))


class _Nvml:
    def __init__(self) -> None:
        self._devices: list[c_void_p] = []
        self._events = c_void_p()
        self._lost: set[int] = set()
        self.problem = ""
        try:
            self._library = ctypes.CDLL(os.environ.get(LIBRARY) or "libnvidia-ml.so.1")
        except OSError as error:
            self.problem = f"NVML can't be loaded: {error}"
            return
        count = c_uint()
        status = self._call("Init_v2") or self._call("DeviceGetCount_v2", byref(count))
        if status:
            self.problem = (
                "no NVIDIA driver is loaded" if status == _DRIVER_NOT_LOADED else f"NVML error {status}"
            )
            return
        self._call("EventSetCreate", byref(self._events))
        for index in range(count.value):
            device = c_void_p()
            self._devices.append(device)
            # A GPU that has fallen off the bus often gives NVML_ERROR_UNKNOWN here.
            if self._call("DeviceGetHandleByIndex_v2", index, byref(device)) not in (0, _NO_PERMISSION):
                self._lost.add(index)
            if self._events:
                self._ask(index, "RegisterEvents", c_uint64(_XID_EVENT), self._events)

    def _call(self, name: str, *arguments: Any) -> int:
        """Call an NVML function, and return its status, which is 0 for success."""
        function = getattr(self._library, f"nvml{name}", None)
        return _FUNCTION_NOT_FOUND if function is None else int(function(*arguments))

    def _ask(self, index: int, name: str, *arguments: Any) -> bool:
        """Call an NVML function on one GPU, and return whether it worked. Older GPUs and drivers lack some
        functions.
        """
        if not self._devices[index]:
            return False
        status = self._call(f"Device{name}", self._devices[index], *arguments)
        if status == _GPU_IS_LOST:
            self._lost.add(index)
        return status == 0

    def read(self) -> list[GpuHealthJson]:
        xids: dict[int | None, set[int]] = {}
        event = _Event()
        for _ in range(_MOST_EVENTS):
            if not self._events or self._call("EventSetWait_v2", self._events, byref(event), 1):
                break
            if event.type == _XID_EVENT:
                xids.setdefault(event.device, set()).add(event.data)
        return [
            {**self._gpu(index), "xids": sorted(xids.get(device.value, ()))}
            for index, device in enumerate(self._devices)
        ]

    def _gpu(self, index: int) -> GpuHealthJson:
        reading: GpuHealthJson = {"index": index}
        errors = c_uint64()
        pending = c_uint()
        failed = c_uint()
        # The first two outputs are counts of rows, which are not needed.
        if self._ask(index, "GetRemappedRows", *map(byref, (c_uint(), c_uint(), pending, failed))):
            reading |= {"remap_pending": bool(pending), "remap_failed": bool(failed)}
        if self._ask(index, "GetTotalEccErrors", _ECC_CORRECTED, _ECC_VOLATILE, byref(errors)):
            reading["ecc_errors"] = errors.value
        temperature = self._temperature(index)
        if temperature is None:
            reading["no_temperature"] = True
        else:
            reading |= {"temperature": temperature, "slowdown": self._slowdown(index, temperature)}
        reading["action"] = self._field(index, _RECOVERY_ACTION) or 0
        return {**reading, "lost": index in self._lost}

    def _temperature(self, index: int) -> int | None:
        celsius = c_uint()
        if self._ask(index, "GetTemperature", _SENSOR_ON_DIE, byref(celsius)):  # deprecated since CUDA 13
            return celsius.value
        return self._versioned(index, "GetTemperatureV", _SENSOR_ON_DIE)

    def _slowdown(self, index: int, temperature: int) -> int:
        """Return the temperature in °C at which a GPU throttles itself; 0 if unknown. For NVIDIA's Ada
        generation and later it is computed, since NVML reports only how many degrees the GPU is below its
        limit.
        """
        celsius = c_uint()
        if self._ask(index, "GetTemperatureThreshold", _SLOWDOWN_THRESHOLD, byref(celsius)) and celsius:
            return celsius.value
        margin = self._versioned(index, "GetMarginTemperature")
        slowdown_margin = self._field(index, _SLOWDOWN_MARGIN)
        return 0 if margin is None or slowdown_margin is None else temperature + margin - slowdown_margin

    def _field(self, index: int, field_id: int) -> int | None:
        field = _Field(field_id)
        is_valid = self._ask(index, "GetFieldValues", 1, byref(field)) and field.status == 0
        return int(field.value) if is_valid else None

    def _versioned(self, index: int, name: str, *inputs: int) -> int | None:
        """Call an NVML function on one GPU, and return the int that it reports, or None if it fails. The
        function must take a struct of ints: the struct's size and version (NVML_STRUCT_VERSION, version 1),
        the `inputs`, and one output.
        """
        words = (c_int * (len(inputs) + 2))(0, *inputs)
        words[0] = ctypes.sizeof(words) | _STRUCT_VERSION_1
        return int(words[-1]) if self._ask(index, name, words) else None


def main() -> None:
    nvml = _Nvml()
    exit_at = 0.0
    while request := os.read(0, 64):
        exit_at = max(exit_at, time.monotonic() + float(request))
        print(json.dumps(NvmlReading(gpus=nvml.read(), problem=nvml.problem)), flush=True)
        if nvml.problem:
            return
        readable, _, _ = select.select([0], [], [], max(0.0, exit_at - time.monotonic()))
        if not readable:
            return


if __name__ == "__main__":
    main()
