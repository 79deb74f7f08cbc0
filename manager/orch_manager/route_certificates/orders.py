"""What the leader asks of the ordering process, and what it answers."""

from __future__ import annotations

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

#: Some providers use tldextract, which would download a list and store it. It also comes with one.
DNS_VARIABLES: Final = {"TLDEXTRACT_PUBLIC_SUFFIX_LIST_URLS": "", "TLDEXTRACT_CACHE": ""}


@dataclass(frozen=True, slots=True)
class Order:
    """A request for a host's certificate, or for the time to renew it."""

    host: str
    directory: str
    account_key_pem: str = field(repr=False)
    ca_pem: str = ""
    email: str = ""
    #: If set, nothing is ordered. The CA is asked when to renew this certificate.
    check_pem: str = field(default="", repr=False)
    #: The `HOST:PORT` of the nodes that should answer challenges first, and how long to wait for them.
    nodes: tuple[str, ...] = ()
    wait_ms: int = 0
    #: Give up if none of them answers.
    needs_node: bool = False
    #: The external account that a new account is bound to.
    eab_id: str = ""
    eab_key: str = field(default="", repr=False)
    #: Use DNS-01. The process ends when it knows the record's value, and a second one continues with `opened`.
    uses_dns: bool = False
    opened: str = ""


@dataclass(slots=True)
class Outcome:
    """The result of an `Order`."""

    #: The chain, followed by the key.
    pem: str = field(default="", repr=False)
    #: Why there is no certificate, and what to do about it.
    error: str = ""
    #: The CA has opened an order.
    is_opened: bool = False
    #: The CA was asked to validate the host, and has not confirmed it.
    is_unvalidated: bool = False
    #: The CA no longer accepts the account's key.
    is_account_closed: bool = False
    #: How long the CA wants no further request.
    retry_after_ms: int = 0
    terms_url: str = ""
    #: When the CA wants the certificate renewed, or 0.
    suggested_unix_ms: int = 0
    #: The TXT record that the CA wants to see, and the value for `Order.opened` once it exists.
    txt_value: str = ""
    opened: str = ""


class DnsAction(StrEnum):
    """What a `DnsStep` does."""

    #: At the provider.
    SIGN_IN = auto()
    CREATE = auto()
    DELETE = auto()
    #: At the name servers: look for a CNAME, or fail unless all have the record.
    FOLLOW = auto()
    CONFIRM = auto()


@dataclass(frozen=True, slots=True)
class DnsStep:
    """A request about a zone, or about a TXT record in it."""

    action: DnsAction
    zone: str
    provider: str
    options: dict[str, str] = field(repr=False)
    name: str = ""
    value: str = ""
    resolvers: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class DnsResult:
    """The result of a `DnsStep`."""

    error: str = ""
    #: The target of the name's CNAME, if it has one.
    alias: str = ""
    #: Only a resolver lacks the record, and it may have cached its absence.
    may_be_stale: bool = False


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def thumbprint_of(account_key_pem: bytes) -> str:
    """Returns what follows the token in the answer to a challenge (RFC 7638), for a P-256 key."""
    key = load_pem_private_key(account_key_pem, None).public_key()
    point = key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
    members = {"crv": "P-256", "kty": "EC", "x": _base64(point[1:33]), "y": _base64(point[33:])}
    return _base64(hashlib.sha256(json.dumps(members, separators=(",", ":")).encode()).digest())


async def run_order(order: Order) -> Outcome:
    """Runs an order in a child process, because the ACME library blocks."""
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
    """Runs a step in a child process, because the providers block."""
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
