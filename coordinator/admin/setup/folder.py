"""The folder with a cluster's certificate authority, and with the files that it has issued.

    authority/current.key        the authority that signs: its key and its certificate
    authority/next.key           after `rotate begin`: trusted, but does not sign yet
    authority/previous.key       after `rotate switch`: still trusted
    authority/replaced/TIME/…    keys that are no longer in use; none is ever overwritten
    ca.pem                       the certificates of all authorities that are trusted
    coordinator.pem, .key
    nodes/NAME/                  ca.pem, node.pem, node.key, agent.env: that node's /etc/cw-snapshot
    etcd/NAME/                   ca.pem, etcd.pem, etcd.key; and etcd.env, its /etc/default/etcd
    etcd-root.pem, .key          etcd's user `root`

A command that was interrupted can be repeated.
"""

from __future__ import annotations

import fcntl
import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial
from pathlib import Path

from cryptography import x509

from cw_snapshot._certificates import (
    CertificateAuthority,
    KeyPair,
    hosts_of,
    is_signed_by,
    load_key,
    write_private,
)
from cw_snapshot.coordinator.admin.setup.hosts import resolve, split_port, with_port
from cw_snapshot.coordinator.host.trusted_paths import check_parents, refuse_foreign_links
from cw_snapshot.coordinator.protocol.tls import CertificateError, read_pem
from cw_snapshot.coordinator.records.directory import sync_folder
from cw_snapshot.errors import CwError, ExitCode

AGENT_PORT = 7431
_ETCD_CLIENT_PORT = 2379
_ETCD_PEER_PORT = 2380
# The roles of an authority.
CURRENT = "current"
NEXT = "next"
PREVIOUS = "previous"
_LISTEN = re.compile(r"""(?m)^AGENT_LISTEN=["']?(\S+:[0-9]{1,5})["']?\s*$""")


class AuthorityExistsError(CwError):
    """{path} exists, and is never overwritten.

    Fix: to add nodes, use `cw-snapshot cluster issue`; to replace the authority, `cw-snapshot cluster
    rotate`. For another cluster, choose another folder with --dir.
    """

    code = "authority-exists"
    exit_code = ExitCode.REFUSED


class NoAuthorityError(CwError):
    """There is no certificate authority in {folder}.

    Fix: run this where `cw-snapshot cluster init` was run, with the same --dir.
    """

    code = "no-authority"
    exit_code = ExitCode.NOT_FOUND


class SetupFolder:
    """A folder as the module describes it. Change it only within :meth:`locked`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._authority_folder = path / "authority"

    @property
    def cluster_file(self) -> Path:
        return self.path / "cluster.json"

    def init(self, valid: timedelta) -> CertificateAuthority:
        """Create the folder if need be, and its first authority.

        :raises AuthorityExistsError: it has one, or the TLS files of another.
        """
        refuse_foreign_links(self.path)
        for path in (self._authority_file(CURRENT), self.path / "ca.pem", self.path / "coordinator.key"):
            if os.path.lexists(path):
                raise AuthorityExistsError(path=path)
        self.path.mkdir(mode=0o755, parents=True, exist_ok=True)
        self._authority_folder.mkdir(mode=0o700, exist_ok=True)
        with self._lock():
            # Another `init` may have got the lock first.
            if self.has_authority:
                raise AuthorityExistsError(path=self._authority_folder)
            authority = self.create_authority(CURRENT, valid)
            self.publish_authorities()
        return authority

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Wait until no other command changes the folder, and keep them out.

        :raises NoAuthorityError: `cluster init` has not been run for it.
        """
        if not self.has_authority:
            raise NoAuthorityError(folder=self.path)
        with self._lock():
            yield

    @contextmanager
    def _lock(self) -> Iterator[None]:
        check_parents(self._authority_folder)
        fd = os.open(
            self._authority_folder / ".lock", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600
        )
        try:
            fcntl.flock(fd, fcntl.LOCK_EX)
            yield
        finally:
            os.close(fd)

    # -- authorities --------------------------------------------------------------------

    @property
    def has_authority(self) -> bool:
        return self.has(CURRENT)

    def has(self, role: str) -> bool:
        return self._authority_file(role).exists()

    def authority(self, role: str) -> CertificateAuthority:
        pem = read_pem(self._authority_file(role))
        try:
            return CertificateAuthority.load(pem, pem)
        except ValueError as error:
            raise CertificateError(path=self._authority_file(role), why=error) from error

    def create_authority(self, role: str, valid: timedelta) -> CertificateAuthority:
        authority = CertificateAuthority.create("cluster", valid)
        write_private(self._authority_file(role), authority.key_pem + authority.certificate_pem, durable=True)
        sync_folder(self._authority_folder)
        return authority

    def promote_next(self) -> None:
        """Let the next authority sign from now on. The present one becomes the previous."""
        write_private(self._authority_file(PREVIOUS), read_pem(self._authority_file(CURRENT)), durable=True)
        sync_folder(self._authority_folder)
        self._authority_file(NEXT).replace(self._authority_file(CURRENT))
        sync_folder(self._authority_folder)

    def retire_previous(self) -> None:
        self._archive_key(self._authority_file(PREVIOUS))
        self._authority_file(PREVIOUS).unlink()

    def publish_authorities(self) -> None:
        """Write the certificates of our authorities into every ca.pem."""
        roles = [role for role in (NEXT, CURRENT, PREVIOUS) if self.has(role)]
        trusted = b"".join(dict.fromkeys(self.authority(role).certificate_pem for role in roles))
        for folder in (self.path, *self._folders("nodes"), *self._folders("etcd")):
            write_private(folder / "ca.pem", trusted)

    def _authority_file(self, role: str) -> Path:
        return self._authority_folder / f"{role}.key"

    # -- what was issued ----------------------------------------------------------------

    def nodes(self) -> dict[str, str]:
        """Return the nodes that have files, each with ADDRESS:PORT from its agent.env, or ""."""
        listens_by_node = {
            folder.name: _LISTEN.findall(_text(folder / "agent.env")) for folder in self._folders("nodes")
        }
        # As in systemd, the last assignment counts.
        return {name: listens[-1] if listens else "" for name, listens in listens_by_node.items()}

    def etcd_members(self) -> dict[str, str]:
        """Return the etcd members that have a certificate, each with its IP address."""
        members = {}
        for folder in self._folders("etcd"):
            certificate = _certificate(folder / "etcd.pem")
            if certificate and hosts_of(certificate):
                members[folder.name] = hosts_of(certificate)[0]  # `issue` puts the address first
        return members

    def endpoints(self, hosts: Mapping[str, str], port: int | None) -> dict[str, str]:
        """Return ADDRESS:PORT of these nodes' agents. What is not given stays as it was issued."""
        issued = {name: split_port(endpoint) for name, endpoint in self.nodes().items() if endpoint}
        issued_addresses = {name: address for name, (address, _) in issued.items()}
        issued_ports = {name: issued_port for name, (_, issued_port) in issued.items()}
        return {
            name: with_port(address, port or issued_ports.get(name, AGENT_PORT))
            for name, address in resolve(dict(hosts), issued_addresses).items()
        }

    def outdated(self) -> list[Path]:
        """Return the certificates that the current authority has not signed."""
        paths = [self.path / "coordinator.pem", self.path / "etcd-root.pem"]
        paths += [folder / "node.pem" for folder in self._folders("nodes")]
        paths += [folder / "etcd.pem" for folder in self._folders("etcd")]
        signer = self.authority(CURRENT).certificate
        outdated_paths = []
        for path in paths:
            certificate = _certificate(path)
            if certificate and not is_signed_by(certificate, signer):
                outdated_paths.append(path)
        return outdated_paths

    def issue(self, nodes: Mapping[str, str], etcd: Mapping[str, str], valid: timedelta) -> datetime:
        """Issue or renew the coordinator's certificate and those of these hosts. Return when they expire.

        :param nodes: ADDRESS:PORT by name; "" leaves a node's agent.env as it is.
        :param etcd: the members' IP addresses by name.
        """
        signer = self._unexpired_signer()
        if not (self.path / "ca.pem").exists():
            self.publish_authorities()
        trusted = read_pem(self.path / "ca.pem")
        certify = partial(self._certify, signer, valid)
        for name, endpoint in nodes.items():
            folder = self._prepare_host_folder("nodes", name, trusted)
            certify(folder / "node", partial(signer.node, name))
            if endpoint:
                _set_variables(folder / "agent.env", {"AGENT_NODE": name, "AGENT_LISTEN": endpoint})

        for name, address in etcd.items():
            hosts = (address, name, "localhost", "127.0.0.1")
            folder = self._prepare_host_folder("etcd", name, trusted)
            certify(folder / "etcd", partial(signer.etcd_member, *hosts))
        if etcd:
            certify(self.path / "etcd-root", partial(signer.client, "root"))
            # The settings of each member list all members, so the older ones' change too.
            members = self.etcd_members()
            for name in members:
                _set_variables(self.path / "etcd" / name / "etcd.env", _etcd_settings(name, members))
        return certify(self.path / "coordinator", signer.coordinator)

    def _unexpired_signer(self) -> CertificateAuthority:
        """Return the current authority, or raise `CertificateError` if it has expired."""
        signer = self.authority(CURRENT)
        expires_at = signer.certificate.not_valid_after_utc
        if expires_at < datetime.now(UTC):
            error = CertificateError(
                path=self._authority_file(CURRENT), why=f"it has expired on {expires_at:%Y-%m-%d}"
            )
            error.fix = "replace the authority with `cw-snapshot cluster rotate`."
            raise error
        return signer

    def _certify(
        self, signer: CertificateAuthority, valid: timedelta, stem: Path, issue: Callable[..., KeyPair]
    ) -> datetime:
        """Write STEM.pem, and return its expiry. A renewal keeps STEM.key. Under a new authority the key is
        new too, since the old one may have leaked.
        """
        certificate_file = stem.with_suffix(".pem")
        key_file = stem.with_suffix(".key")
        key = None
        if os.path.lexists(key_file):
            old_certificate = _certificate(certificate_file)
            is_renewal = old_certificate and is_signed_by(old_certificate, signer.certificate)
            if is_renewal:
                try:
                    key = load_key(read_pem(key_file))
                except ValueError as error:
                    why = f"{error}; remove it to get a new one"
                    raise CertificateError(path=key_file, why=why) from error
                key_file.chmod(0o600)
            else:
                self._archive_key(key_file)

        pair = issue(key=key, valid=valid)
        if key is None:  # `issue` has made a new one
            pair.write(certificate_file, key_file)
        else:
            write_private(certificate_file, pair.certificate_pem)
        return pair.certificate.not_valid_after_utc

    @cached_property
    def _replaced_keys_folder(self) -> Path:
        return self._authority_folder / "replaced" / f"{datetime.now(UTC):%Y%m%dT%H%M%S.%f}"

    def _archive_key(self, key: Path) -> None:
        copy = self._replaced_keys_folder / key.relative_to(self.path)
        copy.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private(copy, read_pem(key))

    def _prepare_host_folder(self, kind: str, name: str, trusted: bytes) -> Path:
        (self.path / kind).mkdir(mode=0o700, exist_ok=True)
        # Copying this folder to a node may give its mode to /etc/cw-snapshot, which all users must read.
        folder = self.path / kind / name
        folder.mkdir(mode=0o755, exist_ok=True)
        write_private(folder / "ca.pem", trusted)
        return folder

    def _folders(self, kind: str) -> list[Path]:
        return sorted(path for path in (self.path / kind).glob("[!.]*") if path.is_dir())


def _etcd_settings(name: str, members: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of docs/guides/etcd.md for one member."""
    clients = f"https://{with_port(members[name], _ETCD_CLIENT_PORT)}"
    peers = {member: f"https://{with_port(address, _ETCD_PEER_PORT)}" for member, address in members.items()}
    tls = {
        "CLIENT_CERT_AUTH": "true",
        "TRUSTED_CA_FILE": "/etc/cw-snapshot/etcd/ca.pem",
        "CERT_FILE": "/etc/cw-snapshot/etcd/etcd.pem",
        "KEY_FILE": "/etc/cw-snapshot/etcd/etcd.key",
    }
    settings = {
        "NAME": name,
        "LISTEN_CLIENT_URLS": clients,
        "ADVERTISE_CLIENT_URLS": clients,
        "LISTEN_PEER_URLS": peers[name],
        "INITIAL_ADVERTISE_PEER_URLS": peers[name],
        "INITIAL_CLUSTER": ",".join(f"{member}={url}" for member, url in peers.items()),
        "DATA_DIR": "/var/lib/etcd/cw-snapshot",
        **tls,
        **{f"PEER_{key}": value for key, value in tls.items()},
        "PEER_CERT_ALLOWED_CN": "cw-snapshot-etcd",
        "AUTO_COMPACTION_MODE": "revision",
        "AUTO_COMPACTION_RETENTION": "1000",
        "MAX_TXN_OPS": "1024",
    }
    return {f"ETCD_{key}": value for key, value in settings.items()}


def _certificate(path: Path) -> x509.Certificate | None:
    try:
        return x509.load_pem_x509_certificates(read_pem(path))[0] if path.exists() else None
    except ValueError:
        return None


def _text(path: Path) -> str:
    return path.read_text("utf-8-sig", "surrogateescape") if path.exists() else ""


def _set_variables(path: Path, values: Mapping[str, str]) -> None:
    """Set variables in a systemd environment file, and keep its other lines."""
    other_lines = [line for line in _text(path).splitlines() if line.partition("=")[0].strip() not in values]
    lines = [*(f"{name}={value}" for name, value in values.items()), *other_lines, ""]
    write_private(path, "\n".join(lines).encode(errors="surrogateescape"))
