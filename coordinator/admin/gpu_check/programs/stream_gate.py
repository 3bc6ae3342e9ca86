"""A stand-in for a long kernel, for programs that check the order of a GPU's work."""

import ctypes
import threading

import torch

libc = ctypes.CDLL(None)


class StreamGate:
    """Holds up the current stream, as a long kernel does."""

    def __init__(self) -> None:
        self.semaphore = ctypes.create_string_buffer(64)
        self.opened = False
        libc.sem_init(self.semaphore, 0, 0)
        driver = ctypes.CDLL("libcuda.so.1")
        stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
        assert driver.cuLaunchHostFunc(stream, libc.sem_wait, self.semaphore) == 0
        self.timer = threading.Timer(30, self.open)
        self.timer.daemon = True
        self.timer.start()

    def open(self) -> None:
        self.opened = True
        self.timer.cancel()
        libc.sem_post(self.semaphore)
