"""Mutual TLS: server credentials, channels to managers, and fetching the root certificate to join a cluster.

A server checks for a new identity on every handshake, so renewed certificates and changed roots need no restart. A
channel keeps the identity that it was created with, so `ManagerChannels` recreates channels when the identity changes.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import Any, Final

import grpc
import grpc.aio

from orch_proto import ca_pb2 as ca
from orch_proto import defaults
from orch_proto.ca_pb2_grpc import CAStub
from orch_rpc.addresses import Address
from orch_rpc.certificates import digest, first
from orch_rpc.channels import MANAGER_SERVER_NAME, tls_channel
from orch_rpc.errors import InvalidArgument, OrchError, Unauthenticated, Unavailable, rpc_errors
from orch_rpc.identity import Identity, IdentitySource

_CONNECT_TIMEOUT_S: Final = defaults.NODE_CALL_TIMEOUT_MS / 1000


# ---- servers ---------------------------------------------------------------------------------------


def _server_configuration(identity: Identity, *, check_clients: bool) -> Any:
    chain = identity.certificate_pem + identity.roots_pem
    pair = (identity.key_pem, chain)
    return grpc.ssl_server_certificate_configuration([pair], identity.roots_pem if check_clients else None)


def _server_credentials(
    source: IdentitySource, on_accept: Callable[[], None], *, check_clients: bool
) -> grpc.ServerCredentials:
    served = source.current()
    configuration = _server_configuration(served, check_clients=check_clients)

    def fetch() -> Any:
        """Returns the server's new TLS configuration if its identity has changed, or else None.

        gRPC calls this on one of its threads before each handshake.
        """
        nonlocal served
        on_accept()
        try:
            now = source.current()
        except OrchError:
            return None
        if now is served:
            return None
        served = now
        return _server_configuration(now, check_clients=check_clients)

    return grpc.dynamic_ssl_server_credentials(configuration, fetch, require_client_authentication=check_clients)


def mutual_server_credentials(
    source: IdentitySource, on_accept: Callable[[], None] = lambda: None
) -> grpc.ServerCredentials:
    """Returns credentials for the manager port (2377), which requires a client certificate from the cluster.

    `on_accept` is called on a gRPC thread for each new connection, before its handshake.

    Raises:
        FailedPrecondition: there is no identity.
    """
    return _server_credentials(source, on_accept, check_clients=True)


def joining_server_credentials(
    source: IdentitySource, on_accept: Callable[[], None] = lambda: None
) -> grpc.ServerCredentials:
    """Returns credentials for the join port (2378), where only the manager presents a certificate.

    `on_accept` is called on a gRPC thread for each new connection, before its handshake.

    Raises:
        FailedPrecondition: there is no identity.
    """
    return _server_credentials(source, on_accept, check_clients=False)


# ---- clients ---------------------------------------------------------------------------------------


def manager_channel(
    address: Address | str, identity: Identity, options: Sequence[tuple[str, int]] = ()
) -> grpc.aio.Channel:
    """Returns a mutual TLS channel to a manager. It connects on first use, and the caller must close it.

    Args:
        address: `host:port`. The server must present a manager certificate from this cluster.
        identity: the client's node or user identity.
        options: gRPC options that replace the usual ones.

    Raises:
        Unauthenticated: the client's certificate has expired.
    """
    identity.check_valid()
    credentials = grpc.ssl_channel_credentials(identity.roots_pem, identity.key_pem, identity.certificate_pem)
    return tls_channel(address, credentials, options)


def joining_channel(address: Address, roots_pem: bytes) -> grpc.aio.Channel:
    """Returns a channel to a manager's join port. Only the manager is authenticated.

    Args:
        address: the manager's regular address, from which the join port is derived.
        roots_pem: the roots against which the manager's certificate is verified.
    """
    return tls_channel(address.for_joining, grpc.ssl_channel_credentials(roots_pem))


class ManagerChannels:
    """A cache of channels to managers, which are recreated when the client's identity changes.

    Args:
        source: provides the client's identity.
        options: gRPC options that replace the usual ones.
    """

    def __init__(self, source: IdentitySource, options: Sequence[tuple[str, int]] = ()) -> None:
        self._source = source
        self._options = options
        self._identity: Identity | None = None
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._closing: dict[asyncio.Task[None], grpc.aio.Channel] = {}

    def get(self, address: Address | str) -> grpc.aio.Channel:
        """Returns the channel to an address, replacing it if it is closed or uses an old identity.

        Channels with an old identity are closed when their calls finish, or after a few seconds.

        Raises:
            Unauthenticated: the client's certificate has expired.
            FailedPrecondition: the client has no certificate.
        """
        identity = self._source.current()
        if identity is not self._identity:
            outdated, self._channels = self._channels, {}
            self._identity = identity
            for channel in outdated.values():
                self._close_later(channel)
        key = str(address)
        present = self._channels.get(key)
        if present is None or present.get_state() is grpc.ChannelConnectivity.SHUTDOWN:
            present = self._channels[key] = manager_channel(address, identity, self._options)
        return present

    def only(self, address: Address | str) -> grpc.aio.Channel:
        """Returns the channel to one manager, and closes the cached channels to all other managers.

        Left open, an unused channel would keep reconnecting with the identity that it was created with.
        """
        channel = self.get(address)
        for other in [key for key in self._channels if key != str(address)]:
            self.drop(other)
        return channel

    def drop(self, address: Address | str) -> None:
        """Removes the channel to an address from the cache, and closes it after a grace period for its calls."""
        channel = self._channels.pop(str(address), None)
        if channel is not None:
            self._close_later(channel)

    def _close_later(self, channel: grpc.aio.Channel) -> None:
        closing = asyncio.get_running_loop().create_task(channel.close(grace=_CONNECT_TIMEOUT_S))
        self._closing[closing] = channel
        closing.add_done_callback(lambda task: self._closing.pop(task, None))

    async def close(self) -> None:
        """Closes all channels and cancels their calls."""
        channels = [*self._channels.values(), *self._closing.values()]
        closing = list(self._closing)
        self._channels = {}
        for task in closing:
            task.cancel()
        await asyncio.gather(*closing, *(channel.close(None) for channel in channels), return_exceptions=True)


# ---- joining ---------------------------------------------------------------------------------------


async def fetch_root(address: Address, root_digest: str) -> bytes:
    """Fetches the root certificate from a manager that is not trusted yet, and verifies its digest.

    Args:
        address: the manager's regular address, from which the join port is derived.
        root_digest: the hexadecimal SHA-256 of the root, from the join token.

    Returns:
        The root certificate in PEM format.

    Raises:
        Unavailable: the server is unreachable or is not a manager.
        Unauthenticated: the manager belongs to another cluster.
    """
    what = f"cannot join through {address}"
    presented = await asyncio.to_thread(_server_certificate, address.for_joining, what)
    try:
        root_pem = await _ask_for_root(address, presented, root_digest)
    except Unavailable:
        # The manager may have renewed its certificate between the two connections.
        renewed = await asyncio.to_thread(_server_certificate, address.for_joining, what)
        if renewed == presented:
            raise
        root_pem = await _ask_for_root(address, renewed, root_digest)
    try:
        root = first(root_pem)
    except InvalidArgument as error:
        raise Unavailable(what, "the server is not an orch manager", "check the address") from error
    if digest(root) != root_digest:
        raise Unauthenticated(
            what,
            "its root certificate does not match the token: the manager belongs to another cluster, the "
            "connection was intercepted, or the root CA was rotated after the token was printed",
            "check the address, and print the token again on a manager: orch cluster token worker",
        )
    return root


async def _ask_for_root(address: Address, presented_pem: str, root_digest: str) -> bytes:
    """Asks a manager's join port for the cluster's root certificate, which the caller must still verify.

    The certificate that the server has presented, `presented_pem`, is trusted for this one call only.
    """
    async with joining_channel(address, presented_pem.encode()) as channel:
        with rpc_errors(f"ask {address} for the cluster's root certificate"):
            response = await CAStub(channel).GetRootCertificate(
                ca.GetRootCertificateRequest(digest=root_digest), timeout=_CONNECT_TIMEOUT_S
            )
    return bytes(response.certificate_pem)


async def is_answering(address: Address) -> bool:
    """Returns whether a TLS server answers at an address. This needs no valid certificate on either side."""
    try:
        await asyncio.to_thread(_server_certificate, address, f"cannot reach {address}")
    except Unavailable:
        return False
    return True


def _server_certificate(address: Address, what: str) -> str:
    """Returns the certificate that a server presents, in PEM format, without verifying it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    advice = (
        f"check the address and the firewall: joining nodes connect to port {address.port}. "
        "To open the manager's own firewall, run there: orch node firewall --apply"
    )
    try:
        with (
            socket.create_connection((address.host, address.port), timeout=_CONNECT_TIMEOUT_S) as connection,
            context.wrap_socket(connection, server_hostname=MANAGER_SERVER_NAME) as encrypted,
        ):
            presented = encrypted.getpeercert(binary_form=True)
    except ssl.SSLError as error:
        raise Unavailable(what, f"the server does not support TLS 1.3 ({error.reason})", advice) from error
    except TimeoutError as error:
        raise Unavailable(what, f"no response within {_CONNECT_TIMEOUT_S:g} s", advice) from error
    except OSError as error:
        raise Unavailable(what, error.strerror or str(error), advice) from error
    if presented is None:
        raise Unavailable(what, "the server presented no certificate", advice)
    return ssl.DER_cert_to_PEM_cert(presented)
