"""Obtains the node's first certificate and renews it before it expires.

Renewal happens at a random point between 50% and 80% of the certificate's lifetime and is authenticated with the
current certificate. A manager can also request immediate renewal after a role change or during root CA rotation. Every
renewal uses a new key.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Final

from orch_agent.daemon.addresses import source_addresses
from orch_proto import ca_pb2 as ca
from orch_proto import defaults
from orch_proto.ca_pb2_grpc import CAStub
from orch_proto.specs_pb2 import NodeAvailability
from orch_proto.version import VERSION
from orch_rpc import certificates
from orch_rpc.addresses import Address
from orch_rpc.errors import Internal, OrchError, Unauthenticated, Unavailable, rpc_errors
from orch_rpc.identity import Identity, IdentitySource, IdentityStore
from orch_rpc.tls import fetch_root, joining_channel, manager_channel
from orch_rpc.tokens import parse_token
from orch_support import loggers
from orch_support.clock import now_unix_ms
from orch_support.waiting import wait_for_event

log = loggers.get("certificates")
_CALL_TIMEOUT_S: Final = defaults.RPC_TIMEOUT_MS / 1000
_JOIN_ATTEMPTS: Final = 3
_RETRY_FIRST_S: Final = 1.0
_RETRY_LAST_S: Final = 300.0
#: The longest single sleep, so that a clock jump or a suspended host is noticed in time.
_LONGEST_WAIT_S: Final = 600.0


@dataclass(frozen=True, slots=True)
class JoinResult:
    """The result of joining a cluster."""

    #: The node's new identity. The caller must save it.
    identity: Identity
    #: The `host:port` of each reachable manager, starting with the one that admitted the node.
    managers: tuple[str, ...]


async def join(
    manager: Address,
    token_text: str,
    *,
    hostname: str,
    availability: NodeAvailability.ValueType = NodeAvailability.NODE_AVAILABILITY_UNSPECIFIED,
    previous: Identity | None = None,
) -> JoinResult:
    """Joins a cluster: exchanges a join token for this node's certificate at one of the managers.

    The manager is first verified against the root CA digest in the token.

    Args:
        manager: the address of any manager. The join port is derived from it.
        token_text: the join token, which determines the role.
        hostname: the node's name.
        availability: whether the node accepts tasks.
        previous: the node's earlier identity, which may have expired. If it belongs to the same cluster, the node keeps
            its ID.

    Raises:
        InvalidArgument: the token is malformed.
        Unauthenticated: the manager belongs to another cluster or rejects the token.
        OrchError: the manager is unreachable or refuses the request.
    """
    token = parse_token(token_text)
    root = await fetch_root(manager, token.root_digest)
    key = previous.key_pem if previous is not None else certificates.new_key()
    request = ca.IssueNodeCertificateRequest(
        # Every attempt sends the same CSR, so a retry finds the node that an earlier attempt created.
        csr_pem=certificates.new_request(key, hostname[:64]),
        token=token_text.strip(),
        availability=availability,
        previous_certificate_pem=previous.certificate_pem if previous is not None else b"",
        hostname=hostname,
        version=VERSION,
    )
    response = await _request_certificate(manager, root, request)
    sources = await asyncio.to_thread(source_addresses, response.manager_addresses)
    if set(sources).difference(await asyncio.to_thread(source_addresses, [str(manager)])):
        # The host has joined through one network, but will connect to the managers through another.
        request.source_addresses.extend(sources)
        response = await _request_certificate(manager, root, request)
    identity = _parse_identity(response, key)
    return JoinResult(identity, tuple(dict.fromkeys((str(manager), *response.manager_addresses))))


async def _request_certificate(
    manager: Address, root: bytes, request: ca.IssueNodeCertificateRequest
) -> ca.IssueNodeCertificateResponse:
    for attempt in range(1, _JOIN_ATTEMPTS + 1):
        try:
            async with joining_channel(manager, root) as channel:
                with rpc_errors(f"join through {manager}"):
                    return await CAStub(channel).IssueNodeCertificate(request, timeout=_CALL_TIMEOUT_S)
        except Unavailable as error:
            if attempt == _JOIN_ATTEMPTS:
                raise
            log.warning("join.retrying", manager=manager, why=error)
            await asyncio.sleep(_RETRY_FIRST_S)
    raise AssertionError("the last attempt returns or raises")


def _parse_identity(response: ca.IssueNodeCertificateResponse, key: bytes) -> Identity:
    """Validates the certificate that a manager has issued, and returns it with `key` as the node's identity.

    Raises:
        Internal: the certificate, key and roots do not match.
    """
    try:
        identity = Identity(response.certificate_pem, key, response.roots_pem)
    except OrchError as error:
        raise Internal("cannot use the certificate that the manager issued", error.why) from error
    if not certificates.is_issued_by(identity.certificate_pem, [identity.roots_pem]):
        raise Internal(
            "cannot use the certificate that the manager issued", "it is not signed by any of the root CAs sent with it"
        )
    if identity.name != response.node_id or not identity.role.is_node:
        raise Internal("cannot use the certificate that the manager issued", "it does not belong to this node")
    return identity


async def renew(manager: Address | str, identity: Identity) -> Identity:
    """Asks a manager to renew this node's certificate with a new key, and returns the new identity unsaved.

    Raises:
        Unauthenticated: the current certificate has expired, or the node was removed.
        OrchError: the manager is unreachable or refuses the request.
    """
    key = certificates.new_key()
    async with manager_channel(manager, identity) as channel:
        with rpc_errors(f"renew the certificate at {manager}"):
            response = await CAStub(channel).IssueNodeCertificate(
                ca.IssueNodeCertificateRequest(csr_pem=certificates.new_request(key, identity.name)),
                timeout=_CALL_TIMEOUT_S,
            )
    renewed = _parse_identity(response, key)
    if (renewed.name, renewed.cluster_id) != (identity.name, identity.cluster_id):
        raise Internal("cannot use the certificate that the manager issued", "it belongs to another node or cluster")
    return renewed


def renewal_time_unix_ms(identity: Identity, point: float) -> int:
    """Returns the time at which to renew a certificate.

    Args:
        identity: holds the certificate.
        point: the position in the renewal window, from 0 (earliest) to 1 (latest).
    """
    facts = identity.facts
    issued_at = facts.not_before_unix_ms + defaults.CERTIFICATE_BACKDATE_MS
    fraction = defaults.RENEWAL_EARLIEST + (defaults.RENEWAL_LATEST - defaults.RENEWAL_EARLIEST) * point
    return issued_at + int((facts.not_after_unix_ms - issued_at) * fraction)


class CertificateRenewer:
    """Renews the node's certificate in the background.

    Args:
        store: holds the identity, which must already exist.
        managers: returns the `host:port` of each known manager.
        clock_unix_ms: returns the current time.
        random_source: the source of jitter.
    """

    def __init__(
        self,
        store: IdentityStore,
        managers: Callable[[], Iterable[str]],
        *,
        clock_unix_ms: Callable[[], int] = now_unix_ms,
        random_source: random.Random | None = None,
    ) -> None:
        self._store = store
        self._managers = managers
        self._clock_unix_ms = clock_unix_ms
        self._random = random_source or random.Random()  # noqa: S311 -- only used for jitter
        self._renewal_requested = asyncio.Event()
        #: Provides the current identity to servers and channels.
        self.source = IdentitySource(store, lambda error: log.error("identity.unreadable", why=error))
        #: A description of the last renewal failure. Cleared when a renewal succeeds.
        self.problem = ""

    def renew_now(self) -> None:
        """Makes the background loop renew the certificate as soon as possible, even if it is not due."""
        self._renewal_requested.set()

    async def run(self, on_renewed: Callable[[Identity], Awaitable[None]]) -> None:
        """Renews the certificate whenever it is due, until cancelled.

        Args:
            on_renewed: called with each new identity after it is saved. The role may have changed.
        """
        while True:
            await self._wait_until_due()
            self._renewal_requested.clear()
            renewed = await self._renew_until_done()
            await on_renewed(renewed)

    async def _wait_until_due(self) -> None:
        due_unix_ms = renewal_time_unix_ms(self.source.current(), self._random.random())
        while not self._renewal_requested.is_set():
            remaining_ms = due_unix_ms - self._clock_unix_ms()
            if remaining_ms <= 0:
                return
            await wait_for_event(self._renewal_requested, min(remaining_ms / 1000, _LONGEST_WAIT_S))

    async def _renew_until_done(self) -> Identity:
        """Retries renewing the certificate until a manager issues one, and returns the new identity.

        Each round tries all managers in order, with exponential backoff between rounds.
        """
        delay_s = _RETRY_FIRST_S
        while True:
            identity = self.source.current()
            renewed = await self._renew_once(identity)
            if renewed is not None:
                self.problem = ""
                log.info(
                    "certificate.renewed",
                    node=renewed.name,
                    role=renewed.role,
                    not_after_unix_ms=renewed.facts.not_after_unix_ms,
                )
                return self.source.current()
            self._renewal_requested.clear()
            await wait_for_event(self._renewal_requested, delay_s * self._random.uniform(0.5, 1.0))
            delay_s = _RETRY_FIRST_S if self._renewal_requested.is_set() else min(delay_s * 2, _RETRY_LAST_S)

    async def _renew_once(self, identity: Identity) -> Identity | None:
        for address in dict.fromkeys(self._managers()):
            try:
                identity.check_valid(self._clock_unix_ms())
                renewed = await renew(address, identity)
                await asyncio.to_thread(self._store.save, renewed)
            except OSError as error:
                self._record_failure(Unavailable("cannot save the new certificate", str(error), "check the disk"))
                return None
            except Unauthenticated as error:
                # The certificate has expired or the node was removed, so every other manager would refuse too.
                self._record_failure(error)
                return None
            except OrchError as error:
                self._record_failure(error)
            else:
                return renewed
        return None

    def _record_failure(self, error: OrchError) -> None:
        """Stores a renewal failure in `problem`, and logs it unless it is the same as the previous failure.

        Renewals may keep failing for days, which would otherwise flood the log.
        """
        if str(error) != self.problem:
            log.error("certificate.not_renewed", why=error)
        self.problem = str(error)
