"""Installs our hooks once a Python process has imported torch. It is first on the job's PYTHONPATH.

Every Python of the job runs this, also tools that are older than the hook needs. So it imports little, and
then runs the `sitecustomize` that it would hide.
"""

import os
import sys

_HERE = os.path.dirname(os.path.abspath(__file__))  # noqa: PTH100, PTH120 - pathlib is slow to import
_PACKAGE = "_cw_same_step"
_MODULES = (("same-step", ".control"), ("between-steps", ".between_steps.step_ends"))
"""The hooks. Each wraps those before it, so a rank that stands between steps holds no lock of same-step."""
_CHOSEN = os.environ.get("CWSNAP_HOOKS", "same-step").split(",")  # old snapshots' jobs lack it


def _install() -> None:
    """Import the folder above as a package of its own, and start the chosen hooks."""
    import importlib.util

    folder = os.path.dirname(_HERE)  # noqa: PTH120
    spec = importlib.util.spec_from_file_location(_PACKAGE, folder + "/__init__.py")
    assert spec is not None
    sys.modules[_PACKAGE] = importlib.util.module_from_spec(spec)
    for name, module in _MODULES:
        if name in _CHOSEN:
            importlib.import_module(_PACKAGE + module).start()


class _AfterTorch:
    """A finder that leaves the search to the others, and only adds a last step to the loading of torch."""

    def __init__(self) -> None:
        self._searching = False

    def find_spec(self, name: str, *_: object) -> object:
        if name != "torch" or self._searching:
            return None
        import importlib.util

        # The search below asks this finder again.
        self._searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching = False
        if spec is not None and spec.loader is not None:
            load = spec.loader.exec_module

            def load_and_install(module: object) -> None:
                load(module)  # type: ignore[arg-type]
                if _PACKAGE not in sys.modules:
                    _install()

            spec.loader.exec_module = load_and_install  # type: ignore[method-assign]
        return spec


def _leave_environment() -> None:
    """Take this folder out of PYTHONPATH, if libcwnccl.so has added it for this process alone."""
    if os.environ.pop("CWSNAP_HOOK_ADDED", None) is None:
        return
    _, _, others = os.environ.pop("PYTHONPATH", "").partition(":")
    if others:
        os.environ["PYTHONPATH"] = others


def _run_hidden_module() -> None:
    """Run the job's own `sitecustomize`, if it has one further down the path."""
    this_module = sys.modules.pop("sitecustomize")
    sys.path[:] = [entry for entry in sys.path if entry != _HERE]
    try:
        import sitecustomize  # type: ignore[import-not-found]  # noqa: F401
    except ImportError as error:
        if error.name != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", this_module)


if __name__ == "sitecustomize":
    if sys.hexversion >= 0x03090000:
        sys.meta_path.insert(0, _AfterTorch())  # type: ignore[arg-type]
    _leave_environment()
    _run_hidden_module()
