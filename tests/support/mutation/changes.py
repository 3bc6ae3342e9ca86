"""Lists the one-line faults that can be made in a source file. Pure.

They are faults of decisions and of order. The usual tools never drop a step, and spend most of their
mutations on the words of messages.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass

_PAIRS = [
    (ast.Eq, ast.NotEq),
    (ast.Lt, ast.GtE),
    (ast.Gt, ast.LtE),
    (ast.Is, ast.IsNot),
    (ast.In, ast.NotIn),
    (ast.And, ast.Or),
    (ast.Add, ast.Sub),
    ("min", "max"),
    ("any", "all"),
]
_OPPOSITE = dict(_PAIRS) | {second: first for first, second in _PAIRS}


@dataclass(frozen=True)
class Mutation:
    file: str
    old: ast.expr | ast.stmt
    new: str

    def __str__(self) -> str:
        return f"{self.file}:{self.old.lineno}: {ast.unparse(self.old)} -> {self.new}"

    @property
    def lines(self) -> range:
        return range(self.old.lineno, self.old.end_lineno + 1)

    def apply(self, source: bytes) -> bytes:
        lines = source.splitlines(keepends=True)
        begin = len(b"".join(lines[: self.old.lineno - 1])) + self.old.col_offset
        end = len(b"".join(lines[: self.old.end_lineno - 1])) + self.old.end_col_offset
        new = self.new if isinstance(self.old, ast.stmt) else f"({self.new})"
        return source[:begin] + new.encode() + source[end:]


def mutations_of(file: str, source: bytes) -> list[Mutation]:
    nodes = _code_in_functions(ast.parse(source), inside=False)
    return [Mutation(file, old, new) for node in nodes for old, new in _changes(node)]


def _code_in_functions(node: ast.AST, *, inside: bool) -> Iterator[ast.AST]:
    statement = ast.unparse(node) if isinstance(node, ast.Expr | ast.Raise) else ""
    if statement.startswith(("_log.", "raise NotImplementedError")) or isinstance(
        node, ast.Assert | ast.JoinedStr
    ):
        return
    if inside:
        yield node
    is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    for child in node.body if is_function else ast.iter_child_nodes(node):
        yield from _code_in_functions(child, inside=inside or is_function)


def _changes(node: ast.AST) -> Iterator[tuple[ast.AST, str]]:
    match node:
        case ast.Expr(ast.Call() | ast.Await()) | ast.Raise():
            yield node, "pass"
        case ast.If(test) | ast.IfExp(test) if not isinstance(test, ast.Compare | ast.UnaryOp):
            yield test, f"not ({ast.unparse(test)})"
        case ast.UnaryOp(ast.Not(), operand):
            yield node, ast.unparse(operand)
        case ast.Compare(left, [operator], right):
            yield node, ast.unparse(ast.Compare(left, [_OPPOSITE[type(operator)]()], right))
        case ast.BoolOp(operator, values):
            yield node, ast.unparse(ast.BoolOp(_OPPOSITE[type(operator)](), values))
        case ast.BinOp(left, ast.Add() | ast.Sub() as operator, right):
            yield node, ast.unparse(ast.BinOp(left, _OPPOSITE[type(operator)](), right))
        case ast.Call(ast.Name(name)) if name in _OPPOSITE:
            yield node.func, _OPPOSITE[name]
        case ast.Constant(bool(value)):
            yield node, str(not value)
