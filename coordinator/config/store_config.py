"""The key `store` of a cluster file: how to reach etcd or Kubernetes."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.config.field_reader import (
    TLS_KEYS,
    VALID_PORTS,
    ClusterFieldReader,
    quoted,
    quoted_if_odd,
)

_PREFIX = re.compile(r"(/[A-Za-z0-9_.-]+)+")
_NAMESPACE = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_SERVER_KEYS = ("server", "authority", "token_file")
_SERVER = re.compile(
    r"https://(?:\[(?P<ipv6>[0-9A-Fa-f:.]+)\]|(?P<host>[A-Za-z0-9_.-]+))(?::(?P<port>[0-9]{1,5}))?/?"
)
_HTTPS_PORT = 443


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


def parse_store(
    reader: ClusterFieldReader, value: object, default_tls_files: tuple[Path, Path, Path]
) -> EtcdConfig | KubernetesConfig | None:
    keys_by_kind = {
        "etcd": ("endpoints", "prefix", *TLS_KEYS),
        "kubernetes": ("namespace", *_SERVER_KEYS),
    }
    if not isinstance(value, dict) or len(value) != 1:
        reader.errors.append('store: must be either {"etcd": {…}} or {"kubernetes": {…}}')
        return None
    [(kind, fields)] = value.items()
    if kind not in keys_by_kind:
        reader.errors.append(reader.unknown_key("store.", kind, keys_by_kind))
        return None
    key_prefix = f"store.{kind}."
    if not isinstance(fields, dict):
        reader.errors.append(f'store.{kind}: must be an object: {{"{keys_by_kind[kind][0]}": …}}')
        return None
    for key in fields:
        if key not in keys_by_kind[kind]:
            reader.errors.append(reader.unknown_key(key_prefix, key, keys_by_kind[kind]))
    return (
        _parse_etcd(reader, fields, default_tls_files)
        if kind == "etcd"
        else _parse_kubernetes(reader, fields)
    )


def _parse_etcd(
    reader: ClusterFieldReader, fields: Mapping[str, Any], default_tls_files: tuple[Path, Path, Path]
) -> EtcdConfig:
    endpoints = fields.get("endpoints")
    if not isinstance(endpoints, list) or not endpoints:
        reader.errors.append('store.etcd.endpoints: must list the members: ["HOST:PORT", …]')
        endpoints = []
    members: dict[str, None] = {}
    for endpoint in endpoints:
        # etcd's own tools write endpoints as URLs.
        if isinstance(endpoint, str) and endpoint.startswith("http://"):
            reader.errors.append(f"store.etcd.endpoints: {quoted(endpoint)}: etcd must be served with TLS")
            continue
        address = endpoint.removeprefix("https://").rstrip("/") if isinstance(endpoint, str) else endpoint
        if reader.check_address("store.etcd.endpoints", address, reader.errors):
            if address in members:
                reader.warnings.append(f"store.etcd.endpoints: {quoted_if_odd(address)} appears twice")
            members[address] = None
    raw_prefix = fields.get("prefix", "/cw-snapshot")
    prefix = "/" + raw_prefix.strip("/") if isinstance(raw_prefix, str) else ""
    if not _PREFIX.fullmatch(prefix):
        reader.errors.append(f"store.etcd.prefix: {quoted(raw_prefix)} is not a path such as /cw-snapshot")
    if ("certificate" in fields) != ("key" in fields):
        reader.errors.append("store.etcd: give both `certificate` and `key`, or neither")
    files = (
        reader.parse_tls_file(fields, "store.etcd.", key) if key in fields else default
        for key, default in zip(TLS_KEYS, default_tls_files, strict=True)
    )
    return EtcdConfig(tuple(members), prefix, *files)


def _parse_kubernetes(reader: ClusterFieldReader, fields: Mapping[str, Any]) -> KubernetesConfig:
    namespace = fields.get("namespace")
    if not isinstance(namespace, str) or not _NAMESPACE.fullmatch(namespace):
        what = "is missing" if namespace is None else f"{quoted(namespace)} is not a namespace's name"
        reader.errors.append(f"store.kubernetes.namespace: {what}")
    server_keys = [key for key in _SERVER_KEYS if key in fields]
    if 0 < len(server_keys) < len(_SERVER_KEYS):
        reader.errors.append(
            "store.kubernetes: give `server`, `authority` and `token_file`; in a pod, give none of them"
        )
    server = _parse_kubernetes_server(reader, fields) if len(server_keys) == len(_SERVER_KEYS) else None
    return KubernetesConfig(str(namespace), server)


def _parse_kubernetes_server(
    reader: ClusterFieldReader, fields: Mapping[str, Any]
) -> KubernetesServer | None:
    key_prefix = "store.kubernetes."
    url = fields["server"]
    authority = reader.parse_path(key_prefix + "authority", fields["authority"], reader.errors)
    token = reader.parse_path(key_prefix + "token_file", fields["token_file"], reader.errors)
    match = _SERVER.fullmatch(url.strip()) if isinstance(url, str) else None
    port = int(match["port"] or _HTTPS_PORT) if match else 0
    if not match or port not in VALID_PORTS:
        reader.errors.append(f"{key_prefix}server: {quoted(url)} is not https://HOST:PORT")
        return None
    if not authority or not token:
        return None
    return KubernetesServer(match["ipv6"] or match["host"], port, authority, token)
