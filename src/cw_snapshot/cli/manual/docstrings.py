"""Read docstrings from the source: Python discards those of fields, and importing the library needs torch."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import cw_snapshot

Definition = ast.ClassDef | ast.FunctionDef


def of_fields(cls: type) -> Iterator[tuple[str, str]]:
    """Yield the name and the docstring of each field of a class that has one."""
    (definition,) = _definitions(ast.parse(inspect.getsource(cls))).values()
    for statements in pairwise(definition.body):
        match statements:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                yield name, inspect.cleandoc(text)


def of_callable(file: str, name: str) -> tuple[str, str]:
    """Return the parameters and the docstring of a function, class or `Class.method` in our package."""
    scope: ast.Module | Definition = ast.parse((Path(cw_snapshot.__file__).parent / file).read_text())
    for part in name.split("."):
        scope = _definitions(scope)[part]
    text = ast.get_docstring(scope) or ""
    function = _definitions(scope).get("__init__", scope)
    if not isinstance(function, ast.FunctionDef):
        return "", text
    function.args.args = [parameter for parameter in function.args.args if parameter.arg != "self"]
    for node in ast.walk(function.args):
        if isinstance(node, ast.arg):
            node.annotation = None
    return f"({ast.unparse(function.args)})", text


def _definitions(scope: ast.Module | Definition) -> dict[str, Definition]:
    return {node.name: node for node in scope.body if isinstance(node, Definition)}
