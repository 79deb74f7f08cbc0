"""Supports a playground's etcd cluster: creates its certificates and command lines, and queries its members."""

import http.client
import os
import shutil
import socket
import ssl
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from orch_model.system_accounts import MANAGER_USER
from orch_playground import tools
from orch_playground.layout import Layout, NodeLayout
from orch_proto import defaults
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_rpc import certificates

CLIENT_PORT: Final = 2379
_PEER_PORT: Final = 2380
_CALL_TIMEOUT_S: Final = 2.0

LEADER: Final = "leader"
FOLLOWER: Final = "follower"


def endpoint(member: NodeLayout) -> str:
    """Returns the URL at which a member of the playground's etcd serves clients."""
    return f"https://{member.address}:{CLIENT_PORT}"


def datastore_spec(layout: Layout) -> DatastoreSpec:
    """Returns the endpoints and client TLS files with which orch connects to the playground's etcd.

    The file paths are valid on the host and on every node.
    """
    return DatastoreSpec(
        endpoints=[endpoint(member) for member in layout.etcd_members],
        ca_file=str(layout.etcd_certificates / "ca.pem"),
        cert_file=str(layout.etcd_certificates / "client.pem"),
        key_file=str(layout.etcd_certificates / "client-key.pem"),
    )


def options(layout: Layout) -> tuple[str, ...]:
    """Returns the options that point `orch cluster init`, `restore` or `migrate` at the playground's etcd."""
    spec = datastore_spec(layout)
    return (
        *("--datastore", ",".join(spec.endpoints), "--datastore-ca-file", spec.ca_file),
        *("--datastore-cert-file", spec.cert_file, "--datastore-key-file", spec.key_file),
    )


def environment(layout: Layout) -> dict[str, str]:
    """Returns the variables that point etcdctl at the playground's etcd, if it has one."""
    if not layout.has_etcd:
        return {}
    spec = datastore_spec(layout)
    return {
        "ETCDCTL_ENDPOINTS": ",".join(spec.endpoints),
        "ETCDCTL_CACERT": spec.ca_file,
        "ETCDCTL_CERT": spec.cert_file,
        "ETCDCTL_KEY": spec.key_file,
    }


def create_certificates(layout: Layout) -> None:
    """Creates the TLS files of a playground's etcd: a CA, a server certificate and a client certificate.

    The CA's key is discarded.
    """
    now_ms = time.time_ns() // 1_000_000
    validity = {"now_unix_ms": now_ms, "lifetime_ms": defaults.ROOT_CERTIFICATE_LIFETIME_MS}
    authority = certificates.new_authority("etcd", now_unix_ms=now_ms)
    server_key, client_key = certificates.new_key(), certificates.new_key()
    addresses = [str(member.address) for member in layout.etcd_members]
    client = certificates.Subject("orch", certificates.CertificateRole.WORKER, "etcd")
    files = {
        "ca.pem": authority.certificate_pem,
        "server.pem": authority.issue_server(certificates.new_request(server_key), addresses, **validity),
        "server-key.pem": server_key,
        "client.pem": authority.issue(certificates.new_request(client_key), client, **validity),
        "client-key.pem": client_key,
    }
    layout.etcd_certificates.mkdir(mode=0o700)
    for name, content in files.items():
        _write_private(layout.etcd_certificates / name, content)
    share_client_certificate(layout)


def share_client_certificate(layout: Layout) -> None:
    """Lets the managers read etcd's client certificate. If orch is installed on this host, they run as its account."""
    with suppress(LookupError):
        for name, mode in ((".", 0o750), ("ca.pem", 0o640), ("client.pem", 0o640), ("client-key.pem", 0o640)):
            shutil.chown(layout.etcd_certificates / name, group=MANAGER_USER)
            (layout.etcd_certificates / name).chmod(mode)


def _write_private(path: Path, content: bytes) -> None:
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(content)


def command(layout: Layout, member: NodeLayout) -> list[str]:
    """Returns the command line that starts a member of the playground's etcd.

    etcd reads all other settings from ``ETCD_*`` environment variables.

    Raises:
        FailedPrecondition: etcd is not installed.
    """
    peers = {other.hostname: f"https://{other.address}:{_PEER_PORT}" for other in layout.etcd_members}
    files = layout.etcd_certificates
    return [
        *(tools.find("etcd"), "--name", member.hostname, "--data-dir", str(member.state_dir / "data")),
        *("--listen-client-urls", endpoint(member), "--advertise-client-urls", endpoint(member)),
        *("--cert-file", str(files / "server.pem"), "--key-file", str(files / "server-key.pem")),
        *("--client-cert-auth", "--trusted-ca-file", str(files / "ca.pem")),
        *("--listen-peer-urls", peers[member.hostname], "--initial-advertise-peer-urls", peers[member.hostname]),
        *("--peer-auto-tls", "--initial-cluster", ",".join(f"{name}={url}" for name, url in peers.items())),
        # Disable etcd's JSON gateway, which would present the server's certificate as a client certificate and be
        # refused for ever.
        *("--enable-grpc-gateway=false", "--logger", "zap"),
    ]


def is_listening(member: NodeLayout) -> bool:
    """Returns whether an etcd member accepts TCP connections on its client port.

    No request is sent, because a member answers requests only once it has been part of a quorum.
    """
    with socket.socket() as connection:
        connection.settimeout(_CALL_TIMEOUT_S)
        return connection.connect_ex((str(member.address), CLIENT_PORT)) == 0


def state(layout: Layout, member: NodeLayout) -> str:
    """Returns an etcd member's state, read from its metrics: `LEADER`, `FOLLOWER`, or why it is neither."""
    spec = datastore_spec(layout)
    context = ssl.create_default_context(cafile=spec.ca_file)
    context.load_cert_chain(spec.cert_file, spec.key_file)
    connection = http.client.HTTPSConnection(str(member.address), CLIENT_PORT, timeout=_CALL_TIMEOUT_S, context=context)
    try:
        connection.request("GET", "/metrics")
        metrics = connection.getresponse().read().splitlines()
    except OSError, http.client.HTTPException:
        return "does not respond"
    finally:
        connection.close()
    if b"etcd_server_is_leader 1" in metrics:
        return LEADER
    return FOLLOWER if b"etcd_server_has_leader 1" in metrics else "no quorum"
