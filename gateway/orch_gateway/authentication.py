"""Identifies the clients of the Docker API, and provides the TLS contexts for remote clients.

A local user is identified by the Unix socket's peer credentials, a task by the socket that is mounted into its
container, and a remote user by a client certificate.
"""

import asyncio
import pwd
import socket
import ssl
import struct
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from orch import Principal, UserRole, connect
from orch_model.access.certificate_roles import TEAM_URI
from orch_model.gateway_listeners import GatewayListener
from orch_proto import defaults
from orch_proto.ca_pb2 import IssueServerCertificateResponse
from orch_rpc.callers import USER_ROLES

#: The prefix of a client's name if the client is a task that connects through its own socket.
TASK_PREFIX: Final = "task:"
_PEER_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred


def unix_principal(listener: GatewayListener, client: socket.socket) -> Principal:
    """Returns the identity of a client that has connected through a Unix socket.

    A task's socket grants the role and team of its listener. Any other client is an administrator, named after its Unix
    user. Both kinds of name contain a colon, so they cannot collide with the name in a certificate.
    """
    if listener.kind == "task":
        return Principal(f"{TASK_PREFIX}{listener.task_name}", UserRole(listener.role), listener.team)
    credentials = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    pid, uid, _ = _PEER_CREDENTIALS.unpack(credentials)
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError:
        name = str(uid)
    return Principal(f"local:{name}", UserRole.ADMIN, address=f"unix:uid={uid},pid={pid}")


def certificate_principal(certificate: dict[str, Any], address: str) -> tuple[Principal, str]:
    """Returns the identity in a verified client certificate, and the reason to refuse its requests.

    The reason is "" for a user's certificate. A node's certificate is signed by the same CA, but may not be used here.
    """
    subject = dict(attribute for attributes in certificate["subject"] for attribute in attributes)
    name = subject["commonName"]
    role = USER_ROLES.get(subject.get("organizationalUnitName", ""))
    if role is None:
        return Principal(f"node:{name}", UserRole.READ, address=address), "the certificate belongs to a node"
    uris = (value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI")
    serial = f"{int(certificate['serialNumber'], 16):x}"
    return Principal(name, role, next(uris, "").removeprefix(TEAM_URI), address, serial), ""


class TlsContexts:
    """A cache of the TLS server contexts for the Docker API, one for each local IP address.

    The server certificates and trusted roots come from this node's manager, and are cached only briefly.
    """

    def __init__(self, manager_socket: Path, own_dir: Path, names: Sequence[str]) -> None:
        self._manager_socket = manager_socket
        self._own_dir = own_dir
        self._names = names
        self._contexts: dict[str, ssl.SSLContext] = {}
        self._expires_at = 0.0
        self._fetching = asyncio.Lock()

    async def for_address(self, local_address: str) -> ssl.SSLContext:
        """Returns a TLS server context whose certificate covers `local_address` and the configured names.

        Raises:
            OrchError: no manager runs on this node, or a name is not valid.
        """
        async with self._fetching:
            if time.monotonic() > self._expires_at:
                self._contexts.clear()
                self._expires_at = time.monotonic() + defaults.GATEWAY_TRUST_CACHE_MS / 1000
            if local_address not in self._contexts:
                async with connect(str(self._manager_socket.absolute())) as client:
                    issued = await client.cluster.issue_server_certificate(*self._names, local_address)
                self._contexts[local_address] = _server_context(issued, self._own_dir)
            return self._contexts[local_address]


def _server_context(issued: IssueServerCertificateResponse, own_dir: Path) -> ssl.SSLContext:
    """Returns a TLS 1.3 context that requires a client certificate from the cluster."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.num_tickets = 0
    # The ssl module reads keys only from files, so the key goes into an unnamed temporary file on a tmpfs.
    with tempfile.TemporaryFile(dir=own_dir, buffering=0) as file:
        file.write(issued.key_pem + issued.certificate_pem)
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    context.load_verify_locations(cadata=issued.roots_pem.decode())
    return context
