"""A strict YAML reader, in which every unquoted scalar is a string.

PyYAML follows YAML 1.1, where `1:30` is 90, `010` is 8, `on` is true and `2026-01-02` is a date. Here all of
these are strings, as if quoted, and callers parse numbers and booleans themselves. Only an empty value,
`null` and a lone `~` are None. A duplicate key is an error; PyYAML would take the last.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

import yaml

from cw_snapshot.coordinator.config.input_files import MAX_DEPTH, MAX_LISTED_ERRORS, TOO_DEEP

KeyPath = Sequence[int | str]
"""The keys and list indexes that lead from a document's root to a value."""

MAX_VALUES = 100_000
_TOO_MANY = f"has more than {MAX_VALUES:,} values with its aliases, the limit on values in a YAML file"
_CHARACTERS_OF_A_VALUE = 64
"""How many characters of a scalar count as one more value toward the limit on a document's number of values,
so that long strings count as large.
"""
_IMPLICIT_TAGS = ("tag:yaml.org,2002:null", "tag:yaml.org,2002:merge")


class _StrictLoader(yaml.SafeLoader):
    """A YAML loader that leaves plain scalars as strings, except null and merge keys, and enforces the size
    limits.

    An alias counts as the values that it expands to: ten lines of aliases can expand to a billion.
    """

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._values = 0
        """How many values the document has so far, with its aliases expanded."""
        self._depth = 0
        self._deepest = 0
        """The greatest depth reached within the node that is being parsed."""
        self._sizes: dict[int, tuple[int, int]] = {}
        """For each fully parsed YAML node, by its `id()`: how many values it expands to, and how deeply they
        nest.
        """

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        event: yaml.Event = self.peek_event()  # type: ignore[no-untyped-call]
        if isinstance(event, yaml.AliasEvent):
            node = super().compose_node(parent, index)
            # A node without a size is still being parsed, so this alias is inside it and would nest for ever.
            endless = (1, MAX_DEPTH + 1)
            self._count(event, *self._sizes.get(id(node), endless))
            return node

        # Measure this node by itself, so that its aliases can be counted later.
        values_before = self._values
        deepest_before = self._deepest
        self._deepest = self._depth
        levels = 0 if isinstance(event, yaml.ScalarEvent) else 1
        self._count(event, 1 + len(getattr(event, "value", "")) // _CHARACTERS_OF_A_VALUE, levels)
        self._depth += levels
        node = super().compose_node(parent, index)
        self._depth -= levels
        self._sizes[id(node)] = self._values - values_before, self._deepest - self._depth
        self._deepest = max(deepest_before, self._deepest)
        return node

    def _count(self, event: yaml.Event, values: int, levels: int) -> None:
        self._values += values
        self._deepest = max(self._deepest, self._depth + levels)
        if self._deepest > MAX_DEPTH or self._values > MAX_VALUES:
            what = TOO_DEEP if self._deepest > MAX_DEPTH else _TOO_MANY
            line = event.start_mark.line + 1 if event.start_mark else None
            raise YamlError([(line, (), what)])


_StrictLoader.yaml_implicit_resolvers = {
    first_character: [(tag, pattern) for tag, pattern in resolvers if tag in _IMPLICIT_TAGS]
    for first_character, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}


class YamlError(ValueError):
    """The text is not valid YAML, or exceeds a limit on its size."""

    def __init__(self, mistakes: Sequence[tuple[int | None, KeyPath, str]]) -> None:
        super().__init__("; ".join(what for _, _, what in mistakes))
        self.mistakes = mistakes
        """For each error: its line (from 1), the keys and list indexes that lead to it, and a description."""


def read_yaml(text: str) -> tuple[yaml.Node | None, Any]:
    """Parse YAML. Return the root node, which has the line numbers, and the document's value.

    :raises YamlError: the text is invalid or too large. Duplicate keys are listed together; of other errors,
        only the first.
    """
    try:
        loader = _StrictLoader(text)
        root = loader.get_single_node()
        repeated = [
            (line, place, "appears twice") for line, place in islice(_duplicate_keys(root), MAX_LISTED_ERRORS)
        ]
        value = loader.construct_document(root) if root else None
    except YamlError:
        raise
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        raise YamlError([(mark.line + 1 if mark else None, (), _describe_error(error))]) from error
    except ValueError as error:
        raise YamlError([(None, (), str(error))]) from error
    except (LookupError, AttributeError, TypeError) as error:  # PyYAML's, for `!!bool x` and the like
        raise YamlError([(None, (), "a value does not fit its `!!` tag")]) from error
    if repeated:
        raise YamlError(repeated)
    return root, value


def key_lines(root: yaml.Node | None) -> dict[str, int]:
    """Return the line number (from 1) of each top-level key of a YAML document, by key."""
    pairs = root.value if isinstance(root, yaml.MappingNode) else []
    return {key.value: key.start_mark.line + 1 for key, _ in pairs if isinstance(key, yaml.ScalarNode)}


_HINTS = (
    ("'\\t'", "a tab; YAML wants spaces"),
    ("alias", "a value that begins with * has to be quoted"),
    ("cannot start any token", "a value that begins with this character has to be quoted"),
    ("mapping values are not allowed", "an extra colon, or a line above without a space after its colon"),
    ("another document", "an extra `---` line"),
)


def _describe_error(error: yaml.YAMLError) -> str:
    problem = str(getattr(error, "problem", None) or error)
    context = str(getattr(error, "context", None) or "")
    hints = [hint for phrase, hint in _HINTS if phrase in problem or phrase in context]
    return f"{problem} ({hints[0]})" if hints else problem


def _duplicate_keys(root: yaml.Node | None) -> Iterator[tuple[int, KeyPath]]:
    """For each key that appears twice in one mapping of a YAML document, yield its line number, and the keys
    and list indexes that lead to it.
    """
    visited: set[int] = set()
    to_visit: list[tuple[yaml.Node | None, list[int | str]]] = [(root, [])]
    while to_visit:
        node, place = to_visit.pop()
        if id(node) in visited:  # an alias
            continue
        visited.add(id(node))
        if isinstance(node, yaml.SequenceNode):
            to_visit += [(entry, [*place, index]) for index, entry in enumerate(node.value)]
        elif isinstance(node, yaml.MappingNode):
            keys = set[Any]()
            for key, value in node.value:
                if isinstance(key, yaml.ScalarNode):
                    if key.value in keys:
                        yield key.start_mark.line + 1, [*place, key.value]
                    keys.add(key.value)
                    to_visit.append((value, [*place, key.value]))
