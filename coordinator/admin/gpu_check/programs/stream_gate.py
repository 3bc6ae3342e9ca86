"""A stand-in for a long kernel, for programs that check the order of a GPU's work."""

import ctypes
import threading

import torch

libc = ctypes.CDLL(None)
_SEMAPHORE_BYTES = 64
"""Room for a sem_t."""
_LONGEST_HOLD_SECONDS = 30


class StreamGate:
    """Holds up the current stream until :meth:`open`, by queueing a wait for a semaphore on it."""

    def __init__(self) -> None:
        self.semaphore = ctypes.create_string_buffer(_SEMAPHORE_BYTES)
        self.opened = False
        libc.sem_init(self.semaphore, 0, 0)
        driver = ctypes.CDLL("libcuda.so.1")
        stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
        assert driver.cuLaunchHostFunc(stream, libc.sem_wait, self.semaphore) == 0
        # If the host wrongly waits for the stream, the timer ends that wait, and `opened` gives it away.
        self.timer = threading.Timer(_LONGEST_HOLD_SECONDS, self.open)
        self.timer.daemon = True
        self.timer.start()

    def open(self) -> None:
        self.opened = True
        self.timer.cancel()
        libc.sem_post(self.semaphore)
