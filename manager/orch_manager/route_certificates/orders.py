"""The messages between the leader and its ACME and DNS child processes, and the functions that run them."""

import asyncio
import base64
import hashlib
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from enum import StrEnum, auto
from typing import Final

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

from orch_manager.children import run_child
from orch_proto.defaults import ACME_ORDER_TIMEOUT_MS, DNS_STEP_TIMEOUT_MS

#: Environment variables for the DNS child processes. Some providers use tldextract, and these settings make it use its
#: bundled public suffix list instead of downloading and caching one.
DNS_VARIABLES: Final = {"TLDEXTRACT_PUBLIC_SUFFIX_LIST_URLS": "", "TLDEXTRACT_CACHE": ""}


@dataclass(frozen=True, slots=True)
class Order:
    """A request to the ACME client process: order a host's certificate, or ask the CA when to renew it."""

    host: str
    directory: str
    account_key_pem: str = field(repr=False)
    ca_pem: str = ""
    email: str = ""
    #: If set, nothing is ordered. The CA is asked when to renew this certificate.
    check_pem: str = field(default="", repr=False)
    #: The `HOST:PORT` of the nodes that should answer a test challenge before the order, and how long to wait for them.
    nodes: tuple[str, ...] = ()
    wait_ms: int = 0
    #: Whether to give up if none of these nodes answers.
    needs_node: bool = False
    #: The key ID and key of the external account binding (EAB) for a new account.
    eab_id: str = ""
    eab_key: str = field(default="", repr=False)
    #: Whether to use DNS-01. The process then exits once it knows the TXT value, and a second process resumes the order
    #: from `opened`.
    uses_dns: bool = False
    opened: str = ""


@dataclass(slots=True)
class Outcome:
    """The ACME client's result for an `Order`: a certificate, an error, a renewal time or a TXT value to publish."""

    #: The certificate chain, followed by the private key.
    pem: str = field(default="", repr=False)
    #: Why there is no certificate, and what to do about it.
    error: str = ""
    #: Whether the CA has created an order.
    is_opened: bool = False
    #: Whether the CA was asked to validate the host and has not confirmed it.
    is_unvalidated: bool = False
    #: Whether the CA no longer accepts the account's key.
    is_account_closed: bool = False
    #: How long the CA asks orch to wait before the next request.
    retry_after_ms: int = 0
    terms_url: str = ""
    #: When the CA wants the certificate renewed, or 0.
    suggested_unix_ms: int = 0
    #: The TXT value that the CA wants to see, and the serialised order to pass as `Order.opened` once the record
    #: exists.
    txt_value: str = ""
    opened: str = ""


class DnsAction(StrEnum):
    """The operations that a DNS child process can perform for a DNS-01 challenge."""

    #: These call the DNS provider's API: test the credentials, or create or delete a TXT record.
    SIGN_IN = auto()
    CREATE = auto()
    DELETE = auto()
    #: These query the name servers. FOLLOW looks for a CNAME, and CONFIRM fails unless all servers have the TXT record.
    FOLLOW = auto()
    CONFIRM = auto()


@dataclass(frozen=True, slots=True)
class DnsStep:
    """A request to a DNS child process to perform one action on a zone, or on a challenge TXT record in it."""

    action: DnsAction
    zone: str
    provider: str
    options: dict[str, str] = field(repr=False)
    name: str = ""
    value: str = ""
    resolvers: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class DnsResult:
    """A DNS child process's result for a `DnsStep`. `error` is empty if the step succeeded."""

    error: str = ""
    #: The target of the name's CNAME, if it has one.
    alias: str = ""
    #: Whether the record was missing only at a recursive resolver, which may have cached its absence.
    may_be_stale: bool = False


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def thumbprint_of(account_key_pem: bytes) -> str:
    """Returns the JWK thumbprint (RFC 7638) of a P-256 ACME account key.

    The response to an HTTP-01 challenge consists of the challenge's token and this thumbprint.
    """
    key = load_pem_private_key(account_key_pem, None).public_key()
    point = key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
    members = {"crv": "P-256", "kty": "EC", "x": _base64(point[1:33]), "y": _base64(point[33:])}
    return _base64(hashlib.sha256(json.dumps(members, separators=(",", ":")).encode()).digest())


async def run_order(order: Order) -> Outcome:
    """Runs an ACME order in a child process, because the ACME library blocks.

    A timeout or a crash of the process is reported in the outcome's `error`.
    """
    try:
        async with asyncio.timeout(ACME_ORDER_TIMEOUT_MS / 1000):
            status, output = await run_child(f"{__package__}.acme_client", json.dumps(asdict(order)).encode())
    except TimeoutError:
        return Outcome(error="the CA did not finish the order in time", is_opened=True, is_unvalidated=True)
    except OSError as error:
        return Outcome(error=f"the ordering process failed: {error.strerror}")
    if status:
        return Outcome(error=f"the ordering process failed with status {status}", is_opened=True, is_unvalidated=True)
    return Outcome(**json.loads(output))


async def run_dns_step(step: DnsStep) -> DnsResult:
    """Runs a step of a DNS-01 challenge in a child process, because the DNS libraries block.

    A timeout or a crash of the process is reported in the result's `error`.
    """
    module = "dns_lookups" if step.action in (DnsAction.FOLLOW, DnsAction.CONFIRM) else "dns_providers"
    request = json.dumps(asdict(step)).encode()
    try:
        async with asyncio.timeout(DNS_STEP_TIMEOUT_MS / 1000):
            status, output = await run_child(f"{__package__}.{module}", request, **DNS_VARIABLES)
    except TimeoutError:
        return DnsResult(error=f"the DNS provider of {step.zone} did not answer in time; check the managers' network")
    except OSError as error:
        return DnsResult(error=f"the ordering process failed: {error.strerror}")
    if status:
        return DnsResult(error=f"the ordering process failed with status {status}")
    return DnsResult(**json.loads(output))
