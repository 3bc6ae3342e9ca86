"""Creating and configuring boto3 clients for an S3 address."""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from datetime import timedelta
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import boto3
import botocore.session
from botocore.auth import AUTH_TYPE_MAPS, S3SigV4Auth
from botocore.config import Config
from botocore.exceptions import BotoCoreError, CredentialRetrievalError
from botocore.loaders import Loader, create_loader

from cw_snapshot.storage.backends.clouds import google_s3
from cw_snapshot.storage.backends.s3_address import S3Address

if TYPE_CHECKING:
    from botocore.awsrequest import AWSRequest
    from types_boto3_s3 import S3Client

CONNECT_TIMEOUT = timedelta(seconds=5)
IDLE_TIMEOUT = timedelta(seconds=60)
"""How long a server may send or accept nothing before we retry. A whole request has no limit."""
_CONNECTIONS = 1024
"""How many idle connections a client keeps: as many as the settings `uploads` and `threads` allow requests.
They are opened only when all others are busy, and one that the pool drops costs a handshake next time.
"""
_DEFAULT_REGION = "us-east-1"
_KEY_FILES = ("shared-credentials-file", "config-file")
"""The sources of keys that botocore reads only once. It renews those of roles and programs by itself."""
_AWS_DOMAINS = (".amazonaws.com", ".amazonaws.com.cn")
_PYTHON_SIGNER = "cw-snapshot-s3v4"
"""Our name for botocore's own signer, whose usual name goes to awscrt's if that package is installed."""
AUTH_TYPE_MAPS[_PYTHON_SIGNER] = S3SigV4Auth


def _load_models() -> Loader:
    """Return a loader that has read botocore's descriptions of S3 and of the endpoints."""
    loader = create_loader(os.environ.get("AWS_DATA_PATH"))
    for kind in ("service-2", "endpoint-rule-set-1"):
        loader.load_service_model("s3", kind)
    loader.load_data("endpoints")
    return loader


_MODELS = _load_models()
"""Shared by all sessions, since reading the models is most of a client's cost. It is filled at the import,
which an agent's spawner and a page worker do before anybody waits for them.
"""


class S3Clients:
    """Creates boto3 clients that share one endpoint and one set of credentials, and never retry. Not
    thread-safe.

    :raises CredentialRetrievalError: the source of the credentials gave none. Another try may succeed.
    """

    def __init__(self, address: S3Address) -> None:
        self._address = address
        core_session = botocore.session.get_session()
        # In the session, so that a role is assumed in the bucket's region too.
        core_session.set_config_variable(
            "region", address.region or core_session.get_config_variable("region") or _DEFAULT_REGION
        )
        self._session = boto3.session.Session(botocore_session=core_session)
        # Only now, because each session of boto3 adds a folder to the loader that it finds.
        core_session.register_component("data_loader", _MODELS)
        _find_credentials(core_session)
        self._keys: Any = core_session.get_credentials()
        self._key_sources = core_session.get_component("credential_provider")
        self._renewing = threading.Lock()
        self.renewals = 0
        """How often the keys' file had new keys."""

        path_style = address.path_style
        if path_style is None:
            path_style = _path_style_of_profile(core_session)
        self.virtual_by_profile = address.path_style is None and path_style is False
        """Whether it is the profile that puts the bucket into the host name."""
        self._path_style = path_style is not False
        self.general = self._client(CONNECT_TIMEOUT)
        """The client for all requests except uploads."""
        self._endpoint = urlsplit(self.general.meta.endpoint_url)  # may come from the environment
        # AWS gets the bucket in the host name by default. Only a client tells which endpoint is in effect, so
        # the client is created a second time.
        if path_style is None and (self._endpoint.hostname or "").endswith(_AWS_DOMAINS):
            self._path_style = False
            self.general = self._client(CONNECT_TIMEOUT)

    def uploader(self, checksum: str) -> S3Client:
        """Create a client for uploads with this kind of checksum."""
        # As boto3 does by default: TLS and a checksum together make a signature of the body unnecessary.
        signs_body = self._endpoint.scheme != "https" or checksum == "off"
        return self._upload_client(signs_body=signs_body)

    @cached_property
    def google_creator(self) -> S3Client:
        """The client whose uploads to Google Cloud Storage replace no object."""
        client = self._upload_client(signs_body=True)
        client.meta.events.register("before-send.s3.PutObject", partial(google_s3.only_if_absent, self._keys))
        return client

    def read_keys_again(self) -> int:
        """Give all clients the keys that their file has now, and return `renewals`. Thread-safe.

        A request that is signed meanwhile may mix old and new keys. It is refused, sees that `renewals` has
        grown since it began, and is repeated.
        """
        keys = self._keys
        if keys is None or keys.method not in _KEY_FILES:
            return self.renewals
        # If the file is unusable, the caller reports the store's refusal.
        with self._renewing, suppress(BotoCoreError):
            new_keys = self._key_sources.get_provider(keys.method).load()
            if new_keys and new_keys.get_frozen_credentials() != keys.get_frozen_credentials():
                keys.access_key = new_keys.access_key
                keys.secret_key = new_keys.secret_key
                keys.token = new_keys.token
                self.renewals += 1
        return self.renewals

    def _upload_client(self, *, signs_body: bool) -> S3Client:
        # urllib3 sends a body under the connect timeout (HTTPConnectionPool._make_request).
        client = self._client(IDLE_TIMEOUT, payload_signing_enabled=signs_body)
        if signs_body:
            choose: Any = _choose_python_signer  # the stubs allow no handler a result
            client.meta.events.register("choose-signer.s3.PutObject", choose)
        if self._endpoint.scheme != "https":
            client.meta.events.register("before-sign.s3.PutObject", _send_body_at_once)
        return client

    def _client(self, connect_timeout: timedelta, **options: bool) -> S3Client:
        address = self._address
        s3_options: Any = {"addressing_style": "path" if self._path_style else "virtual", **options}
        client = self._session.client(
            "s3",
            endpoint_url=address.endpoint,
            verify=str(address.ca) if address.ca else None,
            config=Config(
                connect_timeout=connect_timeout.total_seconds(),
                read_timeout=IDLE_TIMEOUT.total_seconds(),
                retries={"total_max_attempts": 1},
                max_pool_connections=_CONNECTIONS,
                s3=s3_options,
                request_checksum_calculation="when_required",  # see s3_upload.py
                # What is read is checked by our own hashes, and some servers (rclone) send the checksum
                # of the whole object with a part of it.
                response_checksum_validation="when_required",
            ),
        )
        client.meta.events.register("before-call.s3.HeadBucket", _follow_no_redirect)
        return client


def _find_credentials(session: botocore.session.Session) -> None:
    """Have the session look for credentials, which it then keeps for all its clients.

    botocore asks an instance's metadata service once, for a second, and takes a failure to mean that there
    is no role. A client that was created then would have no credentials for ever.

    :raises CredentialRetrievalError: there are none, but a source that may have failed was asked.
    """
    asks_instance = os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() != "true"
    if session.get_credentials() is None and asks_instance:
        why = "no keys are configured, and the instance's metadata service gave none"
        raise CredentialRetrievalError(provider="iam-role", error_msg=why)


def _path_style_of_profile(session: botocore.session.Session) -> bool | None:
    """Return what the profile's `addressing_style` chooses; None if it has none, or `auto`."""
    options = session.get_config_variable("s3") or {}
    return {"path": True, "virtual": False}.get(options.get("addressing_style", "auto"))


def _choose_python_signer(context: dict[str, Any], **_: object) -> str | None:
    """Keep awscrt from signing a body: it copies and hashes it under the GIL, for a second per gigabyte.
    Other kinds of signatures, such as those of directory buckets, stay with botocore's choice.
    """
    return _PYTHON_SIGNER if context.get("auth_type") == "v4" else None


def _send_body_at_once(request: AWSRequest, **_: object) -> None:
    """Remove `Expect: 100-continue` from an upload over plain HTTP.

    botocore (1.45) spins forever if the connection ends within the server's "100 Continue". Without the
    header, a server may refuse an upload and hang up while we send, but urllib3 still reads its answer.

    Over TLS that answer can be lost, so the header stays. There, the "100 Continue" is one record, which
    arrives whole or not at all.
    """
    del request.headers["Expect"]


def _follow_no_redirect(context: dict[str, Any], **_: object) -> None:
    """Stop botocore from following a redirect of HeadBucket.

    After a redirect that names no region, botocore asks for the region with HeadBucket. If that is redirected
    too, it recurses until the stack overflows (S3RegionRedirectorv2.get_bucket_region).
    """
    context.setdefault("s3_redirect", {})["redirected"] = True
