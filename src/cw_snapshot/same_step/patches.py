"""Routes a script's calls of torch through the hook. Only the main thread of the rank itself is followed.

`install` lists what is patched. The wrappers test `_is_traced` first and inline, so that dynamo, the tracer
of `torch.compile`, sees only the original function.

`hook.meet` registers a model, `log.forbid` bans the job, and `log.skipping` is true in a step that a replay
skips.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
import types
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Callable

import torch

from .deepspeed_zero import DeepSpeedPatches
from .frameworks import prepare_step
from .hook import STEP, RankHook
from .operators.state_writes import is_running_value
from .readers.libraries import LibraryPatches, compares_addresses, has_callbacks
from .regions import CLIPPING, COMPILED, FORWARD, PIPELINE
from .state import marks, pipelines
from .state.call_values import flatten
from .torch_check import check_private_calls
from .waiting import await_if_peer_lost

_READERS = ("numpy", "tolist", "data_ptr", "untyped_storage", "__dlpack__", "__repr__", "retain_grad")
"""The methods of a tensor that hand out its values, or its gradient's, without an operator."""
_is_traced = torch.compiler.is_dynamo_compiling


def _is_distributed() -> bool:
    return bool(torch.distributed.is_initialized() and torch.distributed.get_world_size() > 1)


class _Patches:
    """Makes the wrappers, and knows whether a region runs. Each `as_*` method returns one wrapper."""

    def __init__(self, hook: RankHook) -> None:
        self.hook = hook
        self.thread = threading.get_ident()
        self.journals = False
        """Whether calls are journaled: from the first gate on, until a ban."""
        self.forked = False
        self._has_compiled = False
        self.running = ""
        """The kind of the region that runs; "" in the glue."""
        self._wrapper_codes: set[types.CodeType] = set()
        """The code of our wrappers, which dynamo must not compile."""
        self._libraries = LibraryPatches(self.as_save, self.as_generate, self.as_schedule)
        self._deepspeed = DeepSpeedPatches(self)

    @property
    def in_glue(self) -> bool:
        return not (self.running or self.forked) and threading.get_ident() == self.thread

    def _set_mode(self, *, active: bool) -> None:
        """Put our dispatch mode beneath the script's own, or take it from there."""
        script_modes = []
        for index in reversed(range(torch._C._len_torch_dispatch_stack())):
            mode = torch._C._get_dispatch_stack_at(index)
            if not hasattr(mode, "_mode_key"):  # torch's own, for tracing, are always beneath
                torch._C._pop_torch_dispatch_stack(None)
                if mode is not self.hook.glue:
                    script_modes.append(mode)
        if active:
            torch._C._push_on_torch_dispatch_stack(self.hook.glue)
        for mode in reversed(script_modes):
            torch._C._push_on_torch_dispatch_stack(mode)

    @contextmanager
    def region(self, kind: str) -> Iterator[None]:
        """Run the body as a region, without our dispatch mode: it would change torch's choice of kernels.

        The end of a region is also where journaling begins after the first gate, and ends after a ban.
        """
        if self.journals:
            self._set_mode(active=False)
        self.running = kind
        try:
            yield
        except RuntimeError as error:
            await_if_peer_lost(error)
            raise
        finally:
            self.hook.pending_update = None  # a script that gets the gate's error may drop its gradients
            self.running = ""
            self.journals = self.hook.gate is not None and not self.hook.ban
            if self.journals:
                self._set_mode(active=True)

    def after_fork(self) -> None:
        if self.journals and self.in_glue:  # a loader's worker has inherited the mode
            self._set_mode(active=False)
        self.forked = True
        self.journals = False

    def _wraps(self, original: Callable[..., Any]) -> Callable[[Any], Any]:
        """Like `functools.wraps`, and also remember the wrapper's code for `_hide_from_dynamo`."""

        def wrap(patched: Any) -> Any:
            self._wrapper_codes.add(patched.__code__)
            return functools.wraps(original)(patched)

        return wrap

    def _run(self, kind: str, original: Callable[..., Any], args: Any, kwargs: Any, models: list[Any]) -> Any:
        """Call `original` as a region: journal the call, or in a skipped step answer it from the journal."""
        hook = self.hook
        with self.region(kind):
            if self.journals or _is_distributed():  # other processes' models would be kept alive for nothing
                for model in models:
                    hook.meet(model)
                with hook.log.guard:
                    self._deepspeed.install()
            hook.ban_if_step_too_long()
            if hook.ban or not self.journals:
                return original(*args, **kwargs)
            return hook.regions.run(kind, functools.partial(original, *args, **kwargs), (args, kwargs))

    # --- regions and `torch.compile` ------------------------------------------------------------

    def as_region(self, kind: str, original: Callable[..., Any]) -> Any:
        @self._wraps(original)
        def patched(*args: Any, **kwargs: Any) -> Any:
            passes_through = _is_traced() or not self.in_glue or self.hook.ban
            if passes_through:
                return original(*args, **kwargs)
            models = []
            if kind == COMPILED:
                uncompiled = vars(original)["_torchdynamo_orig_callable"]
                self.hook.search.compiled[getattr(uncompiled, "__code__", type(uncompiled))] = uncompiled
                models = [leaf for leaf in flatten((args, kwargs), []) if isinstance(leaf, torch.nn.Module)]
            return self._run(kind, original, args, kwargs, models)

        return patched

    def as_call(self, original: Callable[..., Any]) -> Any:
        """Wrap `Module.__call__`. A model's call is a region, and that of a module without state is glue."""

        @self._wraps(original)
        def patched(*args: Any, **kwargs: Any) -> Any:
            passes_through = _is_traced() or self.running or not self.in_glue or self.hook.ban
            if passes_through:
                return original(*args, **kwargs)
            model = args[0]
            if id(model) in self.hook.state.positions or next(model.parameters(), None) is not None:
                return self._run(FORWARD, original, args, kwargs, [model])
            # This is a module from `torch.compile`. As glue, under our dispatch mode, it would not be
            # compiled.
            if "_orig_mod" in model._modules:
                return self._run(FORWARD, original, args, kwargs, [model])
            if any(is_running_value(buffer, self.hook.log.step) for buffer in model._buffers.values()):
                # A module such as a loss that accumulates activations in a buffer. Treat it as a model, so
                # that its buffers are journaled.
                return self._run(FORWARD, original, args, kwargs, [model])
            return original(*args, **kwargs)

        return patched

    def as_compile(self, original: Callable[..., Any]) -> Any:
        """Wrap `torch.compile`, so that each call of a compiled function is a region."""

        @functools.wraps(original)
        def patched(*args: Any, **kwargs: Any) -> Any:
            if _is_traced():
                return original(*args, **kwargs)
            self._hide_from_dynamo()
            compiled = original(*args, **kwargs)
            uncompiled = args[0] if args else kwargs.get("model")
            is_new_function = isinstance(compiled, types.FunctionType) and compiled is not uncompiled
            if isinstance(compiled, types.FunctionType) and hasattr(compiled, "_torchdynamo_orig_callable"):
                return self.as_region(COMPILED, compiled)
            # As glue, under our dispatch mode, such a function would not be compiled.
            if is_new_function and uncompiled is not None:
                self.hook.log.forbid("a function from `torch.compile` lacks `_torchdynamo_orig_callable`")
            return compiled

        return patched

    def _hide_from_dynamo(self) -> None:
        """Keep dynamo from compiling the hook. If that fails, the job is banned."""
        with self.hook.log.guard:
            if not self._has_compiled:
                # These run inside regions, where dynamo would compile them after a break of the graph.
                kept = self.hook.kept
                for name in ("note_alias", "note_new_data", "begin_region", "end_region"):
                    setattr(kept, name, torch.compiler.disable(getattr(kept, name)))
            self._has_compiled = True
            self.hook.regions.changing_lines.may_trace = False
            # Dynamo limits the variants of each function, so all models would share our wrappers' limit.
            for code in (*self._wrapper_codes, _Patches.in_glue.fget.__code__, _Patches._step.__code__):  # type: ignore[attr-defined]
                torch._dynamo.eval_frame.skip_code(code)
            return

        # The guard has turned an error into a ban. Take our wrapper off the models, since dynamo sees it.
        call = torch.nn.Module.__call__
        # With `fullgraph`, reaching dynamo's limit of variants would be an error in the script.
        if getattr(call, "__code__", None) in self._wrapper_codes:
            torch.nn.Module.__call__ = call.__wrapped__

    # --- the optimizer's step -------------------------------------------------------------------

    def as_step(self, original: Callable[..., Any]) -> Any:
        @self._wraps(original)
        def patched(optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            if _is_traced():
                self.hook.log.ban = f"{STEP} is compiled"
                return original(optimizer, *args, **kwargs)
            is_followed = self.in_glue and not self.hook.ban and _is_distributed()
            if is_followed:
                step = functools.partial(self._step, original, optimizer)
                return self.hook.step_hooks.run(step, optimizer, args, kwargs)
            return self._step(original, optimizer, args, kwargs)

        return patched

    def _step(self, original: Callable[..., Any], optimizer: Any, args: Any, kwargs: Any) -> Any:
        """Run or skip an optimizer's step, with the gate before it. A step within a step only runs."""
        hook = self.hook
        call = functools.partial(original, optimizer, *args, **kwargs)
        if self.forked or not _is_distributed():
            return call()
        hook.meet_optimizer(optimizer)  # an inner one too
        with hook.log.guard:
            self._libraries.renew()
        if self.running not in ("", STEP):
            hook.log.forbid(f"{STEP} is called inside {self.running}")
        if not self.in_glue:
            return call()
        with hook.log.guard:
            prepare_step(optimizer, hook.log)
        closure = kwargs.get("closure", args[0] if args else None)
        if callable(closure) and not hook.ban:
            other_kwargs = {name: argument for name, argument in kwargs.items() if name != "closure"}
            other_args = args if "closure" in kwargs else args[1:]
            return self._step_with_closure(
                closure, optimizer, lambda wrapped: original(optimizer, wrapped, *other_args, **other_kwargs)
            )
        with self.region(STEP), hook.stepping(optimizer, call):
            if hook.log.skipping:
                return None
            return call()

    def _step_with_closure(
        self, closure: Callable[[], Any], optimizer: Any, step: Callable[[Any], Any]
    ) -> Any:
        """Run a closure, with its forward and backward passes, as glue. The gate follows when it returns.

        The optimizer calls the closure from within its step. So the step's region is entered there, and
        `rest_of_step` keeps it open until the optimizer returns. A skipped step calls only the closure.
        """
        hook = self.hook
        has_passed_gate = False
        with ExitStack() as rest_of_step:

            def closure_then_gate() -> Any:
                nonlocal has_passed_gate
                if has_passed_gate:
                    hook.log.forbid(f"{type(optimizer).__name__} calls its closure more than once")
                    return closure()
                loss = closure()
                if not self.in_glue:
                    return loss
                has_passed_gate = True
                rest_of_step.enter_context(self.region(STEP))
                # A rescue's update must not compute the loss again, so it gets a closure that only returns
                # it.
                rest_of_step.enter_context(hook.stepping(optimizer, update=lambda: step(lambda: loss)))
                return loss

            with torch.set_grad_enabled(hook.log.skipping or torch.is_grad_enabled()):
                result = closure_then_gate() if hook.log.skipping else step(closure_then_gate)
            if not has_passed_gate:
                hook.log.forbid(f"{type(optimizer).__name__} does not call its closure")
                rest_of_step.enter_context(self.region(STEP))
                rest_of_step.enter_context(hook.stepping(optimizer, update=lambda: None))
            return result

    # --- reads of values that pass no operator --------------------------------------------------

    def as_reader(self, name: str) -> Any:
        """Wrap one of `_READERS`, whose reads the dispatch mode does not see."""
        original = getattr(torch.Tensor, name)

        @self._wraps(original)
        def patched(tensor: Any, *args: Any, **kwargs: Any) -> Any:
            if not _is_traced() and self.journals:
                # A GPU's backward pass runs in threads of its own, which belong to the region.
                in_other_thread = (
                    threading.get_ident() != self.thread and torch._C._current_graph_task_id() < 0
                )
                retains_gradient = name == "retain_grad" and self.in_glue
                if in_other_thread or retains_gradient:  # a replay can supply the values for neither
                    level = marks.TAINTED if name == "retain_grad" else marks.level_of(tensor)
                    self.hook.glue.note_read(level, f"Tensor.{name}")
                elif self.in_glue and marks.level_of(tensor) and not compares_addresses(sys._getframe(1)):
                    read = functools.partial(original, tensor, *args, **kwargs)
                    return self.hook.glue.read(tensor, name, read)
            return original(tensor, *args, **kwargs)

        return patched

    def as_save(self, saver: str, original: Callable[..., Any], *names: str) -> Any:
        """Wrap a function that saves tensors to a file.

        :param saver: the function's name in messages.
        :param names: of its first two parameters, which are the object to save and the file.
        """
        object_parameter, file_parameter = names
        files = self.hook.glue.files

        @self._wraps(original)
        def patched(*args: Any, **kwargs: Any) -> Any:
            is_followed = not _is_traced() and self.journals and self.in_glue and not self.hook.ban
            if is_followed and not files.saver:  # a save within a save belongs to the outer one
                arguments = {**dict(zip(names, args)), **kwargs}
                path = arguments.get(file_parameter)
                if isinstance(path, (str, os.PathLike)):
                    save = functools.partial(original, *args, **kwargs)
                    return files.save(saver, arguments.get(object_parameter), path, save)
            return original(*args, **kwargs)

        return patched

    # --- libraries' calls that are one region ---------------------------------------------------

    def as_generate(self, original: Callable[..., Any]) -> Any:
        """Wrap transformers' `generate` as one region, in place of one for each token.

        A call with callbacks is left as it is, since a replay must not skip them.
        """

        @self._wraps(original)
        def patched(*args: Any, **kwargs: Any) -> Any:
            passes_through = _is_traced() or not self.in_glue or self.hook.ban
            if passes_through or has_callbacks(args[1:], kwargs):
                return original(*args, **kwargs)
            return self._run(FORWARD, original, args, kwargs, [args[0]])

        return patched

    def as_schedule(self, original: Callable[..., Any]) -> Any:
        """Wrap a pipeline's step as one region: its microbatches go from rank to rank."""

        @self._wraps(original)
        def patched(schedule: Any, *args: Any, **kwargs: Any) -> Any:
            passes_through = _is_traced() or not self.in_glue or self.hook.ban
            if passes_through:
                return original(schedule, *args, **kwargs)
            with self.region(PIPELINE):
                return self._run_schedule(original, schedule, args, kwargs)

        return patched

    def _run_schedule(self, original: Callable[..., Any], schedule: Any, args: Any, kwargs: Any) -> Any:
        hook = self.hook
        with hook.log.guard:
            for model in pipelines.models_of(schedule):
                hook.meet(model)
            trains = hook.schedules.note_call(schedule)
            callbacks = pipelines.callbacks_of(schedule)
        hook.ban_if_step_too_long()
        if hook.ban or not self.journals:
            return original(schedule, *args, **kwargs)
        # The last stage fills the script's list. A region must not change its inputs, so it returns a list.
        losses = None
        if isinstance(kwargs.get("losses"), list):
            losses = kwargs.pop("losses")

        def call() -> Any:
            losses_keyword: dict[str, Any] = {} if losses is None else {"losses": []}
            return original(schedule, *args, **kwargs, **losses_keyword), losses_keyword.get("losses")

        outputs, new_losses = hook.regions.run(PIPELINE, call, (args, kwargs, trains), callbacks)
        if losses is not None and new_losses:
            losses[:] = new_losses
        with hook.log.guard:
            pipelines.mark_outputs(schedule, hook.log.step, skipped=hook.log.skipping)
        return outputs

    # --- other functions of torch ---------------------------------------------------------------

    def as_data(self, original: Any) -> property:
        """Wrap `Tensor.data`, which gives an alias whose writes leave the tensor's version as it is."""
        kept = self.hook.kept
        guard = self.hook.log.guard

        def get(tensor: Any) -> Any:
            alias = original.__get__(tensor)
            in_journaled_region = not _is_traced() and self.running and self.journals
            if in_journaled_region:
                with guard:
                    kept.note_alias(tensor, alias)
            return alias

        def assign(tensor: Any, new_data: Any) -> None:
            if not _is_traced() and self.journals:
                with guard:
                    kept.note_new_data(tensor)
                if self.in_glue and marks.role_of(tensor) == "state":
                    with self.hook.state.lock:  # a rescue would otherwise save the other values
                        original.__set__(tensor, new_data)
                    return
            original.__set__(tensor, new_data)

        self._wrapper_codes.update((get.__code__, assign.__code__))
        return property(get, assign, doc=original.__doc__)

    def as_capture(self, original: Callable[..., Any]) -> Any:
        """Wrap the start of a CUDA graph's capture, which bans the job if it happens in the glue.

        A graph's launches pass no operator that we see, and our copies would invalidate its capture.
        """

        @self._wraps(original)
        def patched(*args: Any, **kwargs: Any) -> Any:
            if self.in_glue:  # a region, such as a compiled model, is skipped as a whole
                with self.region("a capture"), self.hook.log.guard:
                    self.hook.log.forbid("the script captures a CUDA graph")
                    self.hook.state.await_copy()
                    self.hook.state.copied = []  # a captured step must not wait for them again
            return original(*args, **kwargs)

        return patched

    def as_swap(self, original: Callable[..., Any]) -> Any:
        """Wrap `swap_tensors`, which refuses tensors that the hook has weak references to."""

        @functools.wraps(original)
        def patched(*tensors: Any, **keyword_tensors: Any) -> Any:
            self.hook.kept.forget((*tensors, *keyword_tensors.values()))
            return original(*tensors, **keyword_tensors)

        return patched

    def as_wait(self, original: Callable[..., Any]) -> Any:
        """Wrap `Work.wait`, so that a rank that loses a peer between regions waits for a recovery.

        The script might otherwise catch the collective's error, and exit.
        """

        def patched(*args: Any, **kwargs: Any) -> Any:
            if not (self.journals and self.in_glue):
                return original(*args, **kwargs)
            try:
                # gloo copies some results here. A replay that skips the collective has no such operator.
                with torch._C._DisableTorchDispatch():
                    return original(*args, **kwargs)
            except RuntimeError as error:
                await_if_peer_lost(error)
                raise

        self._wrapper_codes.add(patched.__code__)
        return patched


def install() -> RankHook:
    """Patch torch, and return the rank's hook. Call this once, before the script makes an optimizer.

    If this torch lacks something that the hook needs, it raises an exception, and has patched nothing.
    """
    check_private_calls()
    hook = RankHook()
    patches = _Patches(hook)
    wrap_step = torch.optim.Optimizer.profile_hook_step
    patches.as_step(wrap_step)  # so that dynamo is told of its code before there is an optimizer
    save = patches.as_save("torch.save", torch.save, "obj", "f")
    replacements = [
        (torch.nn.Module, "__call__", patches.as_call(torch.nn.Module.__call__)),
        (
            torch.optim.Optimizer,
            "profile_hook_step",
            staticmethod(lambda step: patches.as_step(wrap_step(step))),
        ),
        (torch, "compile", patches.as_compile(torch.compile)),
        (torch.autograd, "backward", patches.as_region("backward", torch.autograd.backward)),
        (torch.autograd, "grad", patches.as_region("autograd.grad", torch.autograd.grad)),
        *(
            (torch.nn.utils, name, patches.as_region(CLIPPING, getattr(torch.nn.utils, name)))
            for name in ("clip_grad_norm_", "clip_grad_value_")
        ),
        *((torch.Tensor, name, patches.as_reader(name)) for name in _READERS),
        (torch, "save", save),
        (torch.serialization, "save", save),
        (torch.Tensor, "data", patches.as_data(torch._C.TensorBase.data)),
        (torch.cuda.CUDAGraph, "capture_begin", patches.as_capture(torch.cuda.CUDAGraph.capture_begin)),
        (torch.utils, "swap_tensors", patches.as_swap(torch.utils.swap_tensors)),
        (torch.distributed.Work, "wait", patches.as_wait(torch.distributed.Work.wait)),
    ]
    for owner, name, replacement in replacements:
        setattr(owner, name, replacement)
    os.register_at_fork(after_in_child=patches.after_fork)
    return hook
