"""A launcher that has started NVML, with a rank and monitors on the stand-ins.

    job.py PROGRAMS PART...     PROGRAMS is the folder with `linked` and `smi`

Each part prints `PART UUID TEMPERATURE` of GPU 1 again and again, or `PART error N`:

    rank      uses CUDA, and NVML in its steps. It also runs nvidia-smi and waits for it
    thread    a thread of the rank that is nearly always in an NVML call
    forked    a fork of the launcher, with the launcher's handle
    linked    a program that links NVML
    loop      nvidia-smi -l
    momentary a shell that runs nvidia-smi without a break
"""

import ctypes
import os
import subprocess
import sys
import threading
import time

programs, *parts = sys.argv[1:]
nvml = ctypes.CDLL("libnvidia-ml.so.1")
gpu = ctypes.c_void_p()
assert not nvml.nvmlInit_v2()
assert not nvml.nvmlDeviceGetHandleByIndex_v2(1, ctypes.byref(gpu))


def sample(name: str) -> None:
    uuid = ctypes.create_string_buffer(96)
    degrees = ctypes.c_uint()
    error = nvml.nvmlDeviceGetUUID(gpu, uuid, 96) or nvml.nvmlDeviceGetTemperature(
        gpu, 0, ctypes.byref(degrees)
    )
    told = f"error {error}" if error else f"{uuid.value.decode()} {degrees.value}"
    os.write(1, f"{name} {told}\n".encode())


def poll(name: str, pause: float) -> None:
    while True:
        sample(name)
        time.sleep(pause)


def rank() -> None:
    cuda = ctypes.CDLL("libcuda.so.1")
    cuda.fake_cuda_call()
    if "thread" in parts:
        threading.Thread(target=poll, args=("thread", 0)).start()
    while True:
        cuda.fake_cuda_call()
        sample("rank")
        subprocess.run([f"{programs}/smi", "rank"], check=True)
        time.sleep(0.05)


commands = {
    "linked": [f"{programs}/linked"],
    "loop": [f"{programs}/smi", "loop", "300"],
    "momentary": ["/bin/sh", "-c", f"while {programs}/smi momentary; do :; done"],
}
children = [subprocess.Popen(commands[part]) for part in parts if part in commands]
if "forked" in parts and not os.fork():
    poll("forked", 0.05)
if "rank" in parts and not os.fork():
    rank()
sample("launcher")  # as DeepSpeed's, it now keeps NVML and never calls it again
os.wait()
os.write(1, b"launcher error 0\n")
