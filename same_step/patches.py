"""Routes a script's calls of torch through the hook. Only the main thread of the rank itself is followed."""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Callable

import torch

from . import marks
from .hook import RankHook
from .waiting import await_if_peer_lost

_READERS = ("numpy", "tolist", "data_ptr", "untyped_storage", "__dlpack__")
"""The methods of a tensor that hand out its values without an operator."""


class _Patches:
    def __init__(self, hook: RankHook) -> None:
        self.hook, self.thread = hook, threading.get_ident()
        self.in_region = self.journals = self.forked = False

    @property
    def in_glue(self) -> bool:
        return not (self.in_region or self.forked) and threading.get_ident() == self.thread

    @contextmanager
    def region(self) -> Iterator[None]:
        if self.journals:
            torch._C._pop_torch_dispatch_stack(None)
        self.in_region = True
        try:
            yield
        except RuntimeError as error:
            await_if_peer_lost(error)
            raise
        finally:
            self.in_region, self.journals = False, self.hook.gate is not None
            if self.journals:
                torch._C._push_on_torch_dispatch_stack(self.hook.glue)

    def after_fork(self) -> None:
        if self.journals and self.in_glue:  # a loader's worker has inherited the mode
            torch._C._pop_torch_dispatch_stack(None)
        self.forked, self.journals = True, False

    def as_region(self, kind: str, plain: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(plain)
        def patched(*args: Any, **kwargs: Any) -> Any:
            if not self.in_glue or (kind == "forward" and next(args[0].parameters(), None) is None):
                return plain(*args, **kwargs)
            with self.region():
                if kind == "forward" and id(args[0]) not in self.hook.state.positions:
                    self.hook.log.cannot_skip(f"a new {type(args[0]).__name__} is called")
                    self.hook.state.add_model(args[0])
                if not self.journals:
                    return plain(*args, **kwargs)
                call = functools.partial(plain, *args, **kwargs)
                return self.hook.regions.run(kind, call, marks.tensors_in((args, kwargs)))

        return patched

    def as_step(self, plain: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(plain)
        def patched(optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            if optimizer not in self.hook.state.optimizers:  # also an inner one: ZeRO keeps its state there
                self.hook.state.optimizers.append(optimizer)
            distributed = torch.distributed.is_initialized() and torch.distributed.get_world_size() > 1
            if not (self.in_glue and distributed):
                return plain(optimizer, *args, **kwargs)
            if any(map(callable, (*args, *kwargs.values()))):
                self.hook.ban = "the optimizer's step has a closure"
            with self.region():
                return self.hook.optimizer_step(
                    optimizer, functools.partial(plain, optimizer, *args, **kwargs)
                )

        return patched

    def as_reader(self, name: str) -> Callable[..., Any]:
        plain = getattr(torch.Tensor, name)

        def patched(tensor: Any, *args: Any, **kwargs: Any) -> Any:
            if self.journals and (self.in_glue or threading.get_ident() != self.thread):
                self.hook.glue.note_read(marks.level_of(tensor), f"Tensor.{name}")
            return plain(tensor, *args, **kwargs)

        return patched


def install() -> RankHook:
    """Patch torch, and return the rank's hook. Call this once, before the script makes an optimizer."""
    hook, module, optimizer = RankHook(), torch.nn.Module, torch.optim.Optimizer
    patches, set_attribute, wrap_step = _Patches(hook), module.__setattr__, optimizer.profile_hook_step

    def assign(target: Any, name: str, value: Any) -> None:
        if patches.in_region and patches.journals:
            hook.regions.note_assignment(target, name, value)
        set_attribute(target, name, value)

    module.__call__, module.__setattr__ = patches.as_region("forward", module.__call__), assign
    optimizer.profile_hook_step = staticmethod(lambda step: patches.as_step(wrap_step(step)))
    torch.autograd.backward = patches.as_region("backward", torch.autograd.backward)
    torch.autograd.grad = patches.as_region("autograd.grad", torch.autograd.grad)
    torch.nn.utils.clip_grad_norm_ = patches.as_region("clipping", torch.nn.utils.clip_grad_norm_)
    for name in _READERS:
        setattr(torch.Tensor, name, patches.as_reader(name))
    os.register_at_fork(after_in_child=patches.after_fork)
    return hook
