"""Loads the TLS files for etcd, opens gRPC channels to its endpoints, and diagnoses failed calls."""

import asyncio
import http.client
import os
import re
import shlex
import socket
import ssl
import threading
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

import grpc
import grpc.aio
from cryptography import x509

from orch_consensus.errors import ExternalDatastoreError
from orch_etcd.errors import NoQuorum
from orch_model.system_accounts import MANAGER_USER
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_rpc.channels import CLIENT_OPTIONS

_OPTIONS = [
    *(
        option
        for option in CLIENT_OPTIONS
        if option[0] not in ("grpc.default_authority", "grpc.max_reconnect_backoff_ms")
    ),
    ("grpc.max_reconnect_backoff_ms", 500),
    # Without this, gRPC would let a new channel reuse the connection of a channel from before the files changed.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
    # Shuffle the addresses, because a host name may resolve to every member, and the first member may be unhealthy.
    ("grpc.service_config", '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}'),
]
_HTTP_TIMEOUT_S = 1.0
_FILE_BYTES = 1 << 20
_CERTIFICATE = re.compile(rb"-----BEGIN [A-Z0-9 ]*CERTIFICATE-----[^-]+-----END [A-Z0-9 ]*CERTIFICATE-----")
_METRICS_BYTES = 4 << 20
_QUOTA_METRIC = b"etcd_server_quota_backend_bytes "
#: The texts with which gRPC reports a failed TCP connection and a TLS handshake that timed out.
_NO_CONNECTION = ("Failed to connect to remote host", "FD Shutdown")
#: The texts with which etcd reports a timeout that it detected before the client did.
_TIMED_OUT = ("context deadline exceeded", "request timed out")
CHECK_ETCD = "check etcd with `etcdctl endpoint health`"
STRAY = "belongs to another etcd cluster than the other endpoints"
STRAY_ADVICE = "stop that member, delete its data, and add it to the others with `etcdctl member add`"


class StrayAnswer(grpc.aio.AioRpcError):
    """An answer came from another etcd cluster. It counts as a failed call, so the next endpoint is tried."""

    def __init__(self) -> None:
        super().__init__(grpc.StatusCode.ABORTED, grpc.aio.Metadata(), grpc.aio.Metadata(), STRAY, "")


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The CA certificate, client certificate and client key for etcd, as read from their PEM files.

    Each of the three is empty if it is not configured.
    """

    ca: bytes
    certificate: bytes
    key: bytes = field(repr=False)
    expiry_unix_ms: int
    #: The same certificates and key as a context for Python's TLS library, whose errors are more precise than gRPC's.
    context: ssl.SSLContext = field(compare=False)


def read_tls_files(spec: DatastoreSpec) -> TlsFiles:
    """Reads and validates the CA certificate, client certificate and client key that the settings name.

    Raises:
        ExternalDatastoreError: A file is missing or malformed, or the key does not belong to the certificate.
    """
    # A joining manager receives the CA in `ca_pem`, and need not have the file.
    has_ca_file = spec.ca_file and (not spec.ca_pem or os.path.exists(spec.ca_file))  # noqa: PTH110  # never raises
    ca = _read(spec.ca_file, "CA certificate") if has_ca_file else spec.ca_pem.encode()
    ca = re.sub(rb"[^\0-\x7f]", b"?", ca)  # Python rejects non-ASCII characters even in the comments of a CA bundle.
    certificate = _read(spec.cert_file, "client certificate")
    key = _read(spec.key_file, "client key")
    try:
        context = ssl.create_default_context(cadata=ca.decode("ascii") or None)
    except ssl.SSLError:
        reason = f"{spec.ca_file} is not a certificate in PEM format"
        raise ExternalDatastoreError(reason, "use the certificate of the CA that signed etcd's") from None
    # Keep only the certificates, because the file may also hold a private key.
    ca = b"".join(block + b"\n" for block in _CERTIFICATE.findall(ca))
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # gRPC does not verify strictly either.
    context.minimum_version = ssl.TLSVersion.TLSv1_3  # The same minimum as gRPC's; see orch_rpc.
    expiry_unix_ms = 0
    if certificate:
        reason = f"{spec.cert_file} and {spec.key_file} are not a certificate and its key"
        mismatch = ExternalDatastoreError(reason, "use a matching pair in PEM format, without a passphrase")
        try:
            context.load_cert_chain(spec.cert_file, spec.key_file, password="")
            expiry_unix_ms = int(x509.load_pem_x509_certificate(certificate).not_valid_after_utc.timestamp() * 1000)
        except OSError, ValueError:
            raise mismatch from None
        # `load_cert_chain` read the files again, and a certificate renewal may have replaced one of them since our
        # first read.
        if (certificate, key) != (_read(spec.cert_file, "client certificate"), _read(spec.key_file, "client key")):
            raise mismatch
    return TlsFiles(ca, certificate, key, expiry_unix_ms, context)


def _read(path: str, what: str) -> bytes:
    if not path:
        return b""
    advice = "put the file there, on this manager's host"
    try:
        if not 0 < Path(path).stat().st_size < _FILE_BYTES:  # This also rejects pipes and devices, whose size is 0.
            raise ExternalDatastoreError(f"the {what} for etcd, {path}, is empty or too large", advice)
        return Path(path).read_bytes()
    except OSError as error:
        if isinstance(error, PermissionError):
            quoted = shlex.quote(path)
            advice = (
                f"on this manager's host, run `chgrp {MANAGER_USER} {quoted} && chmod g+r {quoted}`, "
                "and let that group enter the file's directories"
            )
        raise ExternalDatastoreError(
            f"the {what} for etcd, {path}, cannot be read ({error.strerror})", advice
        ) from error


class EtcdEndpoint:
    """One client URL of etcd, and the gRPC channel to it. The caller must close `channel`."""

    def __init__(self, url: str, tls_files: TlsFiles) -> None:
        self.url = url
        self._parts = urlsplit(url)
        self._tls_files = tls_files
        self.connect()

    def connect(self) -> None:
        """Sets `channel` to a new gRPC channel, which resolves the host name again.

        The caller must close the previous channel.
        """
        self.connected_s = asyncio.get_running_loop().time()
        tls_files = self._tls_files
        target = f"dns:///{self._parts.netloc}"
        if self._parts.scheme == "https":
            tls = grpc.ssl_channel_credentials(
                tls_files.ca or None, tls_files.key or None, tls_files.certificate or None
            )
            self.channel = grpc.aio.secure_channel(target, tls, options=_OPTIONS)
        else:
            self.channel = grpc.aio.insecure_channel(target, options=_OPTIONS)

    def quota_bytes(self) -> int:
        """Returns the storage quota of this etcd member, or 0 if the member does not report it.

        etcd only exposes the quota in its metrics, so this makes a blocking HTTP request for them.
        """
        try:
            lines = self._get("/metrics").splitlines()
            quota = next((float(line[len(_QUOTA_METRIC) :]) for line in lines if line.startswith(_QUOTA_METRIC)), 0)
        except OSError, http.client.HTTPException, ValueError:
            return 0
        return int(quota) if 0 < quota < 1 << 63 else 0

    def explain(self, failure: grpc.aio.AioRpcError) -> ExternalDatastoreError:  # noqa: PLR0911  # one for each cause
        """Diagnoses a failed call to this endpoint, and returns an error with the cause and advice.

        gRPC reports most causes in the same way, so this may make a blocking HTTP request to the endpoint to get a more
        precise error.
        """
        details = failure.details() or ""
        if isinstance(failure, StrayAnswer):
            return ExternalDatastoreError(STRAY, STRAY_ADVICE)
        # Match on the messages of etcd and gRPC, because their status codes do not distinguish these causes.
        if "no leader" in details:
            return NoQuorum("has no quorum", "start or reconnect more than half of etcd's members")
        if "for learner" in details:
            return ExternalDatastoreError("is a learner", "promote it with `etcdctl member promote`")
        try:
            is_etcd = b"etcdserver" in self._get("/version")
        except (OSError, http.client.HTTPException) as error:
            return self._connection_error(error)
        if not is_etcd or failure.code() is grpc.StatusCode.UNIMPLEMENTED:
            return ExternalDatastoreError("does not serve etcd's API", "use etcd's client URL, not its peer URL")
        if failure.code() is grpc.StatusCode.DEADLINE_EXCEEDED or any(text in details for text in _TIMED_OUT):
            return NoQuorum("is too slow or has no quorum", CHECK_ETCD)
        if any(text in details for text in _NO_CONNECTION):
            return ExternalDatastoreError("was unreachable a moment ago", f"try again, and {CHECK_ETCD}")
        return ExternalDatastoreError(f"fails with {details[:200]!r}", CHECK_ETCD)

    def _connection_error(self, error: Exception) -> ExternalDatastoreError:  # noqa: PLR0911  # one for each cause
        alert = str(getattr(error, "reason", ""))
        if isinstance(error, ssl.SSLCertVerificationError):
            advice = "use the CA that signed it (--datastore-ca-file) and a host name or address that it lists"
            return ExternalDatastoreError(f"has a certificate that is not trusted ({error.verify_message})", advice)
        if "PROTOCOL_VERSION" in alert:
            return ExternalDatastoreError("does not support TLS 1.3", "use Debian's etcd, or version 3.5.8 or later")
        if "ALERT" in alert and not self._tls_files.certificate:
            return ExternalDatastoreError(
                "requires a client certificate", "set --datastore-cert-file and --datastore-key-file"
            )
        if "ALERT" in alert:
            advice = "use one that etcd's --trusted-ca-file signed for client authentication and that has not expired"
            return ExternalDatastoreError("rejects the client certificate", advice)
        if isinstance(error, ssl.SSLError | ConnectionResetError | BrokenPipeError | http.client.HTTPException):
            advice = "check that it is etcd's client URL, whether it uses http or https, and the client certificate"
            return ExternalDatastoreError("closes the connection", advice)
        if isinstance(error, socket.gaierror):
            return ExternalDatastoreError("has an unknown host name", "correct the URL, or the name's DNS record")
        advice = "check the URL and the firewall, and that etcd runs and listens there (--listen-client-urls)"
        is_refused = isinstance(error, ConnectionRefusedError)
        return ExternalDatastoreError("refuses the connection" if is_refused else "does not answer", advice)

    def _get(self, path: str) -> bytes:
        connection = (
            http.client.HTTPSConnection(self._parts.netloc, timeout=_HTTP_TIMEOUT_S, context=self._tls_files.context)
            if self._parts.scheme == "https"
            else http.client.HTTPConnection(self._parts.netloc, timeout=_HTTP_TIMEOUT_S)
        )
        with closing(connection):
            connection.request("GET", path)
            # Limit the total time, because the socket's timeout restarts with each byte received.
            limit = threading.Timer(2 * _HTTP_TIMEOUT_S, _interrupt, [connection.sock])
            limit.start()
            try:
                return connection.getresponse().read(_METRICS_BYTES)
            finally:
                limit.cancel()


def _interrupt(connection: socket.socket) -> None:
    with suppress(OSError):
        # Bypass the TLS socket's own `shutdown`, because the reading thread is still using the TLS state.
        socket.socket.shutdown(connection, socket.SHUT_RDWR)
