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
from difflib import get_close_matches
from functools import lru_cache
from ipaddress import ip_interface
from json import JSONDecodeError
from pathlib import Path
from typing import Any

from cw_snapshot._system.given_path import given_path
from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.config.input_files import (
    CLUSTER,
    MAX_LISTED_ERRORS,
    first_errors,
    read_cluster_file,
)
from cw_snapshot.coordinator.host.trusted_paths import check_file, warn_once
from cw_snapshot.errors import CwError, ExitCode

SCHEMA = "cw-snapshot/cluster/1"
STORE_SCHEMA = "cw-snapshot/cluster/2"
"""The schema of a file with a `store`. Older commands refuse it; they would keep records of their own."""

_TLS_KEYS = ("authority", "certificate", "key")
_KEYS = ("schema", *_TLS_KEYS, "nodes", "spares", "node_states", "witnesses", "zones", "switches", "store")
_ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.%]+\]|[^\s:/]+):(\d{1,5})")
_NODE_NAME = re.compile(r"[^\s/,\0]+")
_RANGE = re.compile(r"\[\s*\d+\s*[-,][-,\d\s]*\]")
_PREFIX = re.compile(r"(/[A-Za-z0-9_.-]+)+")
_NAMESPACE = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_SERVER_KEYS = ("server", "authority", "token_file")
_SERVER = re.compile(
    r"https://(?:\[(?P<ipv6>[0-9A-Fa-f:.]+)\]|(?P<host>[A-Za-z0-9_.-]+))(?::(?P<port>[0-9]{1,5}))?/?"
)
_VALID_PORTS = range(1, 65536)
_HTTPS_PORT = 443
_SHOWN_CHARACTERS = 80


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
class EtcdConfig:
    """An etcd cluster, and the TLS files with which to call it."""

    endpoints: tuple[str, ...]
    """HOST:PORT of its members."""
    prefix: str
    """What all our keys begin with. It has a leading slash, and no trailing one."""
    authority: Path
    certificate: Path
    key: Path


@dataclass(frozen=True, slots=True)
class KubernetesServer:
    """A Kubernetes API server, and the files with which to call it from outside a pod."""

    host: str
    port: int
    authority: Path
    token_file: Path


@dataclass(frozen=True, slots=True)
class KubernetesConfig:
    """The Kubernetes namespace whose ConfigMaps and Leases are the cluster's store."""

    namespace: str
    server: KubernetesServer | None = None
    """None for the server and the service account of the pod that we run in."""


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
class ClusterFileParser:
    """Parses one cluster file, and collects all its mistakes instead of stopping at the first."""

    path: Path
    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    tls_files: dict[str, Path] = field(default_factory=dict)
    """The valid paths of TLS files, by the key that names each."""
    _name_counts: Counter[str] = field(default_factory=Counter)
    """How many names the entries of each key have stood for so far."""

    def parse(self, data: bytes | None = None) -> ClusterFile:
        """Parse `data`, or else the file. The result must not be acted on if there are `errors`.

        :raises ClusterFileError: the file can't be read, or is no JSON object.
        """
        document = self._document(data)
        self._check_schema(document)
        self._check_keys(document)

        authority, certificate, key_file = (self._parse_tls_file(document, "", key) for key in _TLS_KEYS)
        nodes = self._parse_nodes(document.get("nodes"))
        spares = None
        if document.get("spares") is not None:
            spares = self._parse_names("spares", document["spares"], nodes, self.warnings)
        witnesses = None
        if "witnesses" in document:
            witnesses = self._parse_names("witnesses", document["witnesses"], nodes, self.errors)
        states = None
        if "node_states" in document:
            states = self._parse_path("node_states", document["node_states"], self.warnings)
        store = None
        if "store" in document:
            store = self._parse_store(document["store"], (authority, certificate, key_file))
        zones = self._parse_zones(document.get("zones", {}), nodes)
        switches = self._parse_switches(document.get("switches", {}))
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
        )

    def _parse_switches(self, value: object) -> dict[str, str]:
        if not isinstance(value, dict) or not all(
            isinstance(addresses, list) for addresses in value.values()
        ):
            self.warnings.append('switches: is not an object of lists; write {"NAME": ["ADDRESS", …], …}')
            return {}
        switch_at: dict[str, str] = {}
        for name, addresses in value.items():
            for address in addresses:
                try:
                    ip = str(ip_interface(str(address).strip()).ip)
                except ValueError:
                    self.warnings.append(f"switches.{_word(name)}: {_shown(address)} is not an IP address")
                    continue
                first = switch_at.setdefault(ip, name)
                if first != name:
                    self.warnings.append(
                        f"switches.{_word(name)}: {address} is also an address of {_word(first)}"
                    )
        return switch_at

    def _parse_zones(self, value: object, nodes: Collection[str]) -> dict[str, str]:
        if not isinstance(value, dict) or not all(isinstance(zone, str) for zone in value.values()):
            self.warnings.append('zones: is not an object of texts; write {"NODE": "ZONE", …}')
            return {}
        zones: dict[str, str] = {}
        for entry, zone in value.items():
            for node in self._parse_names("zones", [entry], nodes, self.warnings):
                if node in zones:
                    self.warnings.append(f"zones: {_word(node)} appears twice; the last one counts")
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
                self.warnings.append(f"{_word(key)}: appears twice; the last one counts")
            mapping[key] = value
        return mapping

    def _check_keys(self, document: Mapping[str, Any]) -> None:
        # An unknown key may be a mistyped `store`. Without its store, this machine would keep records that
        # no other sees.
        lacks_store = document.get("schema") == STORE_SCHEMA and "store" not in document
        mistakes = self.errors if lacks_store else self.warnings
        for key in document:
            if key not in _KEYS:
                mistakes.append(self._unknown_key("", key, _KEYS))

    def _check_schema(self, document: Mapping[str, Any]) -> None:
        if "schema" not in document:
            schema = STORE_SCHEMA if "store" in document else SCHEMA
            self.errors.append(f'schema: is missing; write "{schema}"')
        elif document["schema"] not in (SCHEMA, STORE_SCHEMA):
            self.errors.append(f"schema: {_shown(document['schema'])} is neither {SCHEMA} nor {STORE_SCHEMA}")
        elif "store" in document and document["schema"] == SCHEMA:
            self.errors.append(f'store: needs "schema": "{STORE_SCHEMA}", which older commands refuse')

    def _parse_nodes(self, value: object) -> dict[str, str]:
        if not isinstance(value, dict):
            what = "is missing" if value is None else "is not an object"
            self.errors.append(f'nodes: {what}; write {{"NAME": "HOST:PORT", …}}')
            return {}
        node_at: dict[str, str] = {}
        for node, address in value.items():
            place = f"nodes.{_word(node)}"
            if _RANGE.search(node):
                self.warnings.append(
                    f"{place}: a range is read as one node here; list each node, as `cluster write` does"
                )
            elif not _NODE_NAME.fullmatch(node):
                self.warnings.append(f"{place}: a name can't be empty, or have a space, slash or comma")
            if self._check_address(place, address, self.warnings):
                first = node_at.setdefault(address.lower(), node)
                if first != node:
                    self.warnings.append(f"{place}: {_word(address)} is also the address of {_word(first)}")
        return value

    def _check_address(self, place: str, value: object, bad_ports: list[str]) -> bool:
        """Return whether a value is HOST:PORT, and record the mistake if not.

        :param bad_ports: the list, of errors or of warnings, that gets a port which is out of range.
        """
        match = _ADDRESS.fullmatch(value) if isinstance(value, str) else None
        if not match:
            self.errors.append(f"{place}: {_shown(value)} is not HOST:PORT")
            return False
        _, port = match.groups()
        if int(port) not in _VALID_PORTS:
            bad_ports.append(f"{place}: the port {port} is not between 1 and 65535")
        return True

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
                mistakes.append(f"{key}: {_shown(entry)} is not a list of nodes: {error}")
                continue
            self._name_counts[key] += len(names)
            if self._name_counts[key] > node_lists.MAX_HOSTS:
                # First, since a message shows only the first mistakes.
                mistakes.insert(0, f"{key}: {node_lists.TOO_MANY}; it is ignored from {_shown(entry)} on")
                break
            for name in names:
                if not isinstance(name, str) or name not in nodes:
                    hint = self._suggestion(name, nodes)
                    mistakes.append(f"{key}: {_shown(name)} is not among the names from `nodes`{hint}")
                elif name in known_nodes:
                    self.warnings.append(f"{key}: {_word(name)} appears twice")
                else:
                    known_nodes[name] = None
        return tuple(known_nodes)

    def _parse_tls_file(self, mapping: Mapping[str, Any], key_prefix: str, key: str) -> Path:
        if key not in mapping:
            self.errors.append(f"{key_prefix}{key}: is missing; write the path of a PEM file")
            return Path()
        path = self._parse_path(key_prefix + key, mapping[key], self.errors)
        if not path:
            return Path()
        self.tls_files[key_prefix + key] = path
        return path

    def _parse_path(self, place: str, value: object, mistakes: list[str]) -> Path | None:
        try:
            text = value if isinstance(value, str) else ""
            if not text or b"\0" in text.encode(errors="surrogateescape"):
                raise ValueError(f"{_shown(value)} is not a path")
            return self.path.parent / given_path(text)
        except ValueError as error:
            mistakes.append(f"{place}: {error}")
            return None

    def _parse_store(
        self, value: object, default_tls_files: tuple[Path, Path, Path]
    ) -> EtcdConfig | KubernetesConfig | None:
        keys_by_kind = {
            "etcd": ("endpoints", "prefix", *_TLS_KEYS),
            "kubernetes": ("namespace", *_SERVER_KEYS),
        }
        if not isinstance(value, dict) or len(value) != 1:
            self.errors.append('store: must be either {"etcd": {…}} or {"kubernetes": {…}}')
            return None
        [(kind, fields)] = value.items()
        if kind not in keys_by_kind:
            self.errors.append(self._unknown_key("store.", kind, keys_by_kind))
            return None
        key_prefix = f"store.{kind}."
        if not isinstance(fields, dict):
            self.errors.append(f'store.{kind}: must be an object: {{"{keys_by_kind[kind][0]}": …}}')
            return None
        for key in fields:
            if key not in keys_by_kind[kind]:
                self.errors.append(self._unknown_key(key_prefix, key, keys_by_kind[kind]))
        return (
            self._parse_etcd(fields, default_tls_files) if kind == "etcd" else self._parse_kubernetes(fields)
        )

    def _parse_etcd(
        self, fields: Mapping[str, Any], default_tls_files: tuple[Path, Path, Path]
    ) -> EtcdConfig:
        endpoints = fields.get("endpoints")
        if not isinstance(endpoints, list) or not endpoints:
            self.errors.append('store.etcd.endpoints: must list the members: ["HOST:PORT", …]')
            endpoints = []
        members: dict[str, None] = {}
        for endpoint in endpoints:
            # etcd's own tools write endpoints as URLs.
            if isinstance(endpoint, str) and endpoint.startswith("http://"):
                self.errors.append(f"store.etcd.endpoints: {_shown(endpoint)}: etcd must be served with TLS")
                continue
            address = endpoint.removeprefix("https://").rstrip("/") if isinstance(endpoint, str) else endpoint
            if self._check_address("store.etcd.endpoints", address, self.errors):
                if address in members:
                    self.warnings.append(f"store.etcd.endpoints: {_word(address)} appears twice")
                members[address] = None
        raw_prefix = fields.get("prefix", "/cw-snapshot")
        prefix = "/" + raw_prefix.strip("/") if isinstance(raw_prefix, str) else ""
        if not _PREFIX.fullmatch(prefix):
            self.errors.append(f"store.etcd.prefix: {_shown(raw_prefix)} is not a path such as /cw-snapshot")
        if ("certificate" in fields) != ("key" in fields):
            self.errors.append("store.etcd: give both `certificate` and `key`, or neither")
        files = (
            self._parse_tls_file(fields, "store.etcd.", key) if key in fields else default
            for key, default in zip(_TLS_KEYS, default_tls_files, strict=True)
        )
        return EtcdConfig(tuple(members), prefix, *files)

    def _parse_kubernetes(self, fields: Mapping[str, Any]) -> KubernetesConfig:
        namespace = fields.get("namespace")
        if not isinstance(namespace, str) or not _NAMESPACE.fullmatch(namespace):
            what = "is missing" if namespace is None else f"{_shown(namespace)} is not a namespace's name"
            self.errors.append(f"store.kubernetes.namespace: {what}")
        server_keys = [key for key in _SERVER_KEYS if key in fields]
        if 0 < len(server_keys) < len(_SERVER_KEYS):
            self.errors.append(
                "store.kubernetes: give `server`, `authority` and `token_file`; in a pod, give none of them"
            )
        server = self._parse_kubernetes_server(fields) if len(server_keys) == len(_SERVER_KEYS) else None
        return KubernetesConfig(str(namespace), server)

    def _parse_kubernetes_server(self, fields: Mapping[str, Any]) -> KubernetesServer | None:
        key_prefix = "store.kubernetes."
        url = fields["server"]
        authority = self._parse_path(key_prefix + "authority", fields["authority"], self.errors)
        token = self._parse_path(key_prefix + "token_file", fields["token_file"], self.errors)
        match = _SERVER.fullmatch(url.strip()) if isinstance(url, str) else None
        port = int(match["port"] or _HTTPS_PORT) if match else 0
        if not match or port not in _VALID_PORTS:
            self.errors.append(f"{key_prefix}server: {_shown(url)} is not https://HOST:PORT")
            return None
        if not authority or not token:
            return None
        return KubernetesServer(match["ipv6"] or match["host"], port, authority, token)

    def _unknown_key(self, key_prefix: str, key: str, known: Collection[str]) -> str:
        return f"{key_prefix}{_word(key)}: there is no such key{self._suggestion(key, known)}"

    def _suggestion(self, word: object, known: Collection[str]) -> str:
        """Return "; is X meant?" if a known word is similar. The search is slow, so it is skipped for
        mistakes past those that a message lists.
        """
        if not isinstance(word, str) or len(self.errors) + len(self.warnings) > MAX_LISTED_ERRORS:
            return ""
        similar_words = get_close_matches(word[:_SHOWN_CHARACTERS].lower(), known, 1)
        return f"; is {_word(similar_words[0])} meant?" if similar_words else ""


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


def _shown(value: object) -> str:
    """Quote a value for a message, on one short line."""
    text = repr(value)
    return text if len(text) <= _SHOWN_CHARACTERS else text[:_SHOWN_CHARACTERS] + "…"


def names_in(entry: object, nodes: Collection[str]) -> Sequence[object]:
    """Return the names that one entry of `spares`, `witnesses` or `zones` stands for.

    An entry that is a node's exact name is never read as a range. An entry that is no text, or is empty, is
    returned as it is, so that the caller can report the mistake.

    :raises ValueError: a range is malformed.
    """
    if not isinstance(entry, str) or entry in nodes:
        return [entry]
    return node_lists.parse(entry) or [entry]


def _word(text: str) -> str:
    """Return a key or name for a message, quoted only if it could be misread."""
    plain = 0 < len(text) <= _SHOWN_CHARACTERS and text.isprintable() and " " not in text
    return text if plain else _shown(text)
