"""Run by the bundle's Python: fail if our code uses something that its standard library lacks."""

import ast
import importlib
import sys
from pathlib import Path

from cw_snapshot import errors

missing = []
for file in Path(errors.__file__).parents[1].rglob("*.py"):
    nodes = list(ast.walk(ast.parse(file.read_bytes())))
    imported = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    used = {
        (n.value.id, n.attr)
        for n in nodes
        if isinstance(n, ast.Attribute) and getattr(n.value, "id", "") in imported
    }
    used |= {(n.module, alias.name) for n in nodes if isinstance(n, ast.ImportFrom) for alias in n.names}
    for module, name in used:
        if module in sys.stdlib_module_names and not hasattr(loaded := importlib.import_module(module), name):
            if hasattr(loaded, "__path__"):
                importlib.import_module(f"{module}.{name}")
            else:
                missing.append(f"{file} uses {module}.{name}: see _system/missing_calls.py")
sys.exit("\n".join(missing) or 0)
