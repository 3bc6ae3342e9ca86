"""The cluster file: the nodes' addresses, our TLS files, the spares and the cluster's store
(docs/guides/cluster.md).

A mistake that leaves the rest of the file usable is only a warning here, so that it can't block a recovery.
`cluster check` treats each of them as an error.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import ip_interface
from json import JSONDecodeError
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.config.field_reader import (
    TLS_KEYS,
    ClusterFieldReader,
    quoted,
    quoted_if_odd,
)
from cw_snapshot.coordinator.config.input_files import (
    CLUSTER,
    first_errors,
    read_cluster_file,
)
from cw_snapshot.coordinator.config.store_config import EtcdConfig as EtcdConfig
from cw_snapshot.coordinator.config.store_config import KubernetesConfig as KubernetesConfig
from cw_snapshot.coordinator.config.store_config import KubernetesServer as KubernetesServer
from cw_snapshot.coordinator.config.store_config import parse_store
from cw_snapshot.coordinator.host.trusted_paths import check_file, warn_once
from cw_snapshot.errors import CwError, ExitCode

SCHEMA = "cw-snapshot/cluster/1"
STORE_SCHEMA = "cw-snapshot/cluster/2"
"""The schema of a file with a `store`."""

_OPTIONAL_KEYS = ("spares", "node_states", "witnesses", "zones", "switches", "unready", "store")
_KEYS = ("schema", *TLS_KEYS, "nodes", *_OPTIONAL_KEYS)
_NODE_NAME = re.compile(r"[^\s/,\0]+")
_RANGE = re.compile(r"\[\s*\d+\s*[-,][-,\d\s]*\]")


class ClusterFileError(CwError):
    """The cluster file {path} can't be used: {why}

    Fix: correct it, and test it with `cw-snapshot cluster check`; docs/guides/cluster.md describes the
    format.
    """

    code = "cluster-file"
    exit_code = ExitCode.USAGE

    @classmethod
    def listing(cls, path: Path, mistakes: Collection[str]) -> ClusterFileError:
        """Return the error that lists these mistakes."""
        why = "it has 1 error" if len(mistakes) == 1 else f"it has {len(mistakes)} errors"
        return cls(path=path, why=why, evidence=first_errors(mistakes))


@dataclass(frozen=True, slots=True)
class ClusterFile:
    """The content of a cluster file. Its paths are already joined with the file's folder."""

    path: Path
    nodes: Mapping[str, str]
    """Name of each node, and HOST:PORT of its agent."""
    authority: Path
    certificate: Path
    key: Path
    spares: tuple[str, ...] | None = None
    """The only nodes that may be chosen as spares; None for any."""
    node_states: Path | None = None
    """The folder of `NODE.off`, `NODE.fenced` and `NODE.drain`; None for the state directory's."""
    witnesses: tuple[str, ...] | None = None
    """The witnesses of new leases; None if the file names none."""
    store: EtcdConfig | KubernetesConfig | None = None
    """Where the cluster's shared state is; None for the state directory."""
    warnings: tuple[str, ...] = ()
    """The mistakes that leave the file usable. Each begins with its key."""
    node_states_invalid: bool = False
    """Whether `node_states` is given but is no path. The default folder would then hide drained nodes."""
    zones: Mapping[str, str] = field(default_factory=dict)
    """The zone or rack of the nodes for which the file names one. Witnesses are spread over them."""
    switches: Mapping[str, str] = field(default_factory=dict)
    """The name of the switch that has each of these IP addresses, for `network probe`."""
    unready: tuple[str, ...] = ()
    """The nodes whose agents Kubernetes does not count as ready. That proves nothing about them."""

    @classmethod
    def load(cls, path: Path) -> ClusterFile:
        """Read a cluster file in order to act on it. Each of its warnings is logged once in a process.

        :raises ClusterFileError: lists all errors.
        :raises UntrustedPathError: any user could have written it.
        """
        try:
            check_file(path)
        except OSError as error:
            raise ClusterFileError(path=path, why=error.strerror) from error
        file = cls.read(path)
        for warning in first_errors(file.warnings):
            warn_once(f"{path}: {warning}")
        return file

    @classmethod
    def read(cls, path: Path) -> ClusterFile:
        """Read a cluster file, whoever may have written it, and log nothing.

        :raises ClusterFileError: lists all errors.
        """
        try:
            data = CLUSTER.read(path)
        except OSError as error:
            raise ClusterFileError(path=path, why=error.strerror) from error
        return _parse_once(data, path)

    @classmethod
    def parse(cls, data: bytes | None, path: Path) -> ClusterFile:
        """Parse `data` as the content of the cluster file `path`; with None, read that file.

        :raises ClusterFileError: lists all errors.
        """
        parser = ClusterFileParser(path)
        file = parser.parse(data)
        if parser.errors:
            raise ClusterFileError.listing(path, [*parser.errors, *parser.warnings])
        return file


@lru_cache(maxsize=1)
def _parse_once(data: bytes, path: Path) -> ClusterFile:
    """Parse with a cache: a recovery reads the file dozens of times, and it may list thousands of nodes."""
    return ClusterFile.parse(data, path)


@dataclass
class ClusterFileParser(ClusterFieldReader):
    """Parses a whole cluster file."""

    _name_counts: Counter[str] = field(default_factory=Counter)
    """How many names the entries of each key have stood for so far."""

    def parse(self, data: bytes | None = None) -> ClusterFile:
        """Parse `data`, or else the file. The result must not be acted on if there are `errors`.

        :raises ClusterFileError: the file can't be read, or is no JSON object.
        """
        document = self._document(data)
        self._check_schema(document)
        self._check_keys(document)

        authority, certificate, key_file = (self.parse_tls_file(document, "", key) for key in TLS_KEYS)
        nodes = self._parse_nodes(document.get("nodes"))
        spares = None
        if document.get("spares") is not None:
            spares = self._parse_names("spares", document["spares"], nodes, self.warnings)
        witnesses = None
        if "witnesses" in document:
            witnesses = self._parse_names("witnesses", document["witnesses"], nodes, self.errors)
        states = None
        if "node_states" in document:
            states = self.parse_path("node_states", document["node_states"], self.warnings)
        store = None
        if "store" in document:
            store = parse_store(self, document["store"], (authority, certificate, key_file))
        zones = self._parse_zones(document.get("zones", {}), nodes)
        switches = self._parse_switches(document.get("switches", {}))
        unready = self._parse_names("unready", document.get("unready", []), nodes, self.warnings)
        return ClusterFile(
            self.path,
            nodes,
            authority,
            certificate,
            key_file,
            spares=spares,
            node_states=states,
            witnesses=witnesses,
            store=store,
            warnings=tuple(self.warnings),
            node_states_invalid="node_states" in document and states is None,
            zones=zones,
            switches=switches,
            unready=unready,
        )

    def _parse_switches(self, value: object) -> dict[str, str]:
        if not isinstance(value, dict) or not all(
            isinstance(addresses, list) for addresses in value.values()
        ):
            self.warnings.append('switches: is not an object of lists; write {"NAME": ["ADDRESS", …], …}')
            return {}
        switch_at: dict[str, str] = {}
        for name, addresses in value.items():
            place = f"switches.{quoted_if_odd(name)}"
            for address in addresses:
                try:
                    ip = str(ip_interface(str(address).strip()).ip)
                except ValueError:
                    self.warnings.append(f"{place}: {quoted(address)} is not an IP address")
                    continue
                first = switch_at.setdefault(ip, name)
                if first != name:
                    self.warnings.append(f"{place}: {address} is also an address of {quoted_if_odd(first)}")
        return switch_at

    def _parse_zones(self, value: object, nodes: Collection[str]) -> dict[str, str]:
        if not isinstance(value, dict) or not all(isinstance(zone, str) for zone in value.values()):
            self.warnings.append('zones: is not an object of texts; write {"NODE": "ZONE", …}')
            return {}
        zones: dict[str, str] = {}
        for entry, zone in value.items():
            for node in self._parse_names("zones", [entry], nodes, self.warnings):
                if node in zones:
                    self.warnings.append(f"zones: {quoted_if_odd(node)} appears twice; the last one counts")
                zones[node] = zone
        return zones

    def _document(self, data: bytes | None) -> dict[str, Any]:
        try:
            document = read_cluster_file(self.path if data is None else data, self._mapping)
        except OSError as error:
            raise ClusterFileError(path=self.path, why=error.strerror) from error
        except JSONDecodeError as error:
            why = f"it is not JSON: line {error.lineno}, column {error.colno}: {_syntax_error(error)}"
            raise ClusterFileError(path=self.path, why=why) from error
        except UnicodeDecodeError as error:
            raise ClusterFileError(path=self.path, why="it is not UTF-8 text") from error
        except ValueError as error:
            raise ClusterFileError(path=self.path, why=str(error)) from error
        if not isinstance(document, dict):
            raise ClusterFileError(path=self.path, why='it is not a JSON object: {"schema": …}')
        return document

    def _mapping(self, pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        """Build a JSON object, and warn of each key that it repeats."""
        mapping: dict[str, Any] = {}
        for key, value in pairs:
            if key in mapping:
                self.warnings.append(f"{quoted_if_odd(key)}: appears twice; the last one counts")
            mapping[key] = value
        return mapping

    def _check_keys(self, document: Mapping[str, Any]) -> None:
        # An unknown key may be a mistyped `store`. Without its store, this machine would keep records that
        # no other sees.
        lacks_store = document.get("schema") == STORE_SCHEMA and "store" not in document
        mistakes = self.errors if lacks_store else self.warnings
        for key in document:
            if key not in _KEYS:
                mistakes.append(self.unknown_key("", key, _KEYS))

    def _check_schema(self, document: Mapping[str, Any]) -> None:
        if "schema" not in document:
            schema = STORE_SCHEMA if "store" in document else SCHEMA
            self.errors.append(f'schema: is missing; write "{schema}"')
        elif document["schema"] not in (SCHEMA, STORE_SCHEMA):
            self.errors.append(f"schema: {quoted(document['schema'])} is neither {SCHEMA} nor {STORE_SCHEMA}")
        elif "store" in document and document["schema"] == SCHEMA:
            self.errors.append(f'store: needs "schema": "{STORE_SCHEMA}"')

    def _parse_nodes(self, value: object) -> dict[str, str]:
        if not isinstance(value, dict):
            what = "is missing" if value is None else "is not an object"
            self.errors.append(f'nodes: {what}; write {{"NAME": "HOST:PORT", …}}')
            return {}
        node_at: dict[str, str] = {}
        for node, address in value.items():
            place = f"nodes.{quoted_if_odd(node)}"
            if _RANGE.search(node):
                self.warnings.append(
                    f"{place}: a range is read as one node here; list each node, as `cluster write` does"
                )
            elif not _NODE_NAME.fullmatch(node):
                self.warnings.append(f"{place}: a name can't be empty, or have a space, slash or comma")
            if self.check_address(place, address, self.warnings):
                first = node_at.setdefault(address.lower(), node)
                if first != node:
                    self.warnings.append(
                        f"{place}: {quoted_if_odd(address)} is also the address of {quoted_if_odd(first)}"
                    )
        return value

    def _parse_names(
        self, key: str, value: object, nodes: Collection[str], mistakes: list[str]
    ) -> tuple[str, ...]:
        """Return the known nodes in a list of names and ranges, and add what else it has to `mistakes`."""
        if not isinstance(value, list):
            mistakes.append(f"{key}: must be a list of names from `nodes`")
            return ()
        known_nodes: dict[str, None] = {}
        for entry in value:
            if self._name_counts[key] > node_lists.MAX_HOSTS:
                break
            try:
                names = names_in(entry, nodes)
            except ValueError as error:
                mistakes.append(f"{key}: {quoted(entry)} is not a list of nodes: {error}")
                continue
            self._name_counts[key] += len(names)
            if self._name_counts[key] > node_lists.MAX_HOSTS:
                # First, since a message shows only the first mistakes.
                mistakes.insert(0, f"{key}: {node_lists.TOO_MANY}; it is ignored from {quoted(entry)} on")
                break
            for name in names:
                if not isinstance(name, str) or name not in nodes:
                    hint = self.suggestion(name, nodes)
                    mistakes.append(f"{key}: {quoted(name)} is not among the names from `nodes`{hint}")
                elif name in known_nodes:
                    self.warnings.append(f"{key}: {quoted_if_odd(name)} appears twice")
                else:
                    known_nodes[name] = None
        return tuple(known_nodes)


def _syntax_error(error: JSONDecodeError) -> str:
    """Describe a syntax error, by its cause if that is one of the usual ones."""
    before = error.doc[: error.pos].rstrip()
    after = error.doc[error.pos :]
    if not error.doc.strip():
        return "the file is empty"
    if after.startswith(("#", "//", "/*")):
        return "JSON has no comments"
    comma_precedes_bracket = before.endswith(",") and after.startswith(("]", "}"))
    if "trailing comma" in error.msg or comma_precedes_bracket:
        return "JSON allows no comma before a closing bracket"
    return error.msg


def names_in(entry: object, nodes: Collection[str]) -> Sequence[object]:
    """Return the names that one entry of `spares`, `witnesses` or `zones` stands for.

    An entry that is a node's exact name is never read as a range. An entry that is no text, or is empty, is
    returned as it is, so that the caller can report the mistake.

    :raises ValueError: a range is malformed.
    """
    if not isinstance(entry, str) or entry in nodes:
        return [entry]
    return node_lists.parse(entry) or [entry]
